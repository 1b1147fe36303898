"""The consumer of the queue. It records each attempt outside its host."""

import signal
import threading

import muster


def send(job):
    with open("/shared/ledger/mails", "a") as ledger:
        ledger.write(f"{job.data} {job.tries}\n")


if __name__ == "__main__":
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with muster.Client() as cluster:
        cluster.queue("mails").consume(send, until=stopping.is_set)
