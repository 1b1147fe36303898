"""The consumer of the test `jobs`. It appends a line to a file when a job begins, when its work is
finished, and when the queue has confirmed its end."""

import ctypes
import os
import signal
import sys
import time

import muster

LEASE_S = 5
SHORT = 1_000_000
"""The numbers of the jobs without any work begin here. Consumers take them in batches."""
BURST = 1_000
"""So many short jobs come at once."""


def is_poison(number):
    """Whether a job kills its consumer at each try."""
    return number >= SHORT and number % BURST == 500


def work(job, note):
    note("began", job)
    if is_poison(job.data):
        os.kill(os.getpid(), signal.SIGKILL)
    if job.data >= SHORT:
        note("finished", job)
        return
    if job.data % 100 == 7 and job.tries == 1:
        raise ZeroDivisionError
    if job.data % 1000 == 50:
        ctypes.PyDLL(None).sleep(LEASE_S + 2)  # with the GIL
    time.sleep(job.data % 10 * 0.01)  # the job's work
    note("finished", job)
    if job.data % 2 == 0:  # the next iteration ends the others
        job.done()
        note("done", job)


def main():
    ledger = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND)

    def note(what, job):
        os.write(ledger, f"{what} {job.data} {job.tries}\n".encode())

    jobs = muster.Client().queue("jobs").work()
    while True:
        try:
            for job in jobs:
                work(job, note)
        except ZeroDivisionError:
            note("raised", job)
        except muster.LeaseLost:
            note("lost", job)


if __name__ == "__main__":
    main()
