"""A WSGI application for `test_web_servers`. Like many, it makes its objects when it is imported,
which with `--preload` is in another process than the one that uses them.

`python web_app.py DESCRIPTOR` serves it with a process of `multiprocessing` for each request.
"""

import os

if os.environ.get("PATCH_FIRST"):
    from gevent import monkey

    monkey.patch_all()

import atexit
import contextlib
import multiprocessing
import signal
import socket
import sys
import time
from wsgiref.handlers import SimpleHandler

import muster

cluster = muster.Client(timeout_s=60.0)
jobs = cluster.queue("jobs")
pool = cluster.executor("pool")
assert pool.submit(abs, -1).result() == 1
knobs = cluster.variable("knobs")
assert knobs.value == 7

IMPORTER = f"importer/{os.getpid()}"
held = contextlib.ExitStack()
atexit.register(held.close)  # gunicorn's workers run this, too
held.enter_context(cluster.lock(IMPORTER))
lease = held.enter_context(cluster.lease())
lease.put(IMPORTER, b"")
changes = cluster.kv.watch("watched/", after=cluster.kv.list("watched/").revision)
cluster.kv.put("watched/first", b"")
next(changes)


def _add_one(name):
    """It loses an update unless the caller holds a lock."""
    entry = cluster.kv.get(name)
    time.sleep(0.02)  # lets a second holder in, if there is one
    number = int(entry.value if entry else 0) + 1
    cluster.kv.put(name, str(number).encode())
    return number


def use_lock(name, _number):
    with cluster.lock(name):
        return _add_one(name)


def use_lease(name, number):
    with cluster.lease() as own, lease.lock(name):
        own.put(f"{name}/{number}", b"")
        return _add_one(name)


def use_election(name, number):
    with cluster.lock(name, value=str(number)):
        [row] = cluster.locks(name)
        [leader] = [claim for claim in row.claims if claim.token]
        assert leader.value == str(number)
        return _add_one(name)


def use_watch(name, number):
    with lease.lock(f"watch/{os.getpid()}"):  # the threads of a process share the iterator
        cluster.kv.put(key := f"watched/{name}/{number}", b"")
        next(change for change in changes if change.key == key)
    return number


def use_stream(_name, number):
    return len([*cluster.agent("talker").stream("count", to=number)])


def use_consumer(name, number):
    id_ = jobs.put(number, kind=f"{name}{number}")
    with next(jobs.work(f"{name}{number}")) as job:
        job.done(job.data)
    return jobs.result(id_)


def use_pool(_name, number):
    return sum(pool.map(abs, [-1] * (number - 1))) + pool.submit(abs, -1).result()


def use_variable(_name, number):
    return number if knobs.value in (7, 8) else 0


def use_pid(_name, _number):
    return os.getpid()


def application(environ, start_response):
    use, name, number = environ["PATH_INFO"].strip("/").split("/")
    reply = globals()[f"use_{use}"](name, int(number))
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])
    start_response("200 OK", [])
    return [str(reply).encode()]


def _answer(connection):
    with connection, connection.makefile("rwb") as file:
        path = file.readline().split()[1].decode()
        while file.readline().strip():
            pass
        environ = {"PATH_INFO": path, "SERVER_PROTOCOL": "HTTP/1.0"}
        SimpleHandler(file, file, sys.stderr, environ).run(application)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with socket.socket(fileno=int(sys.argv[1])) as listener:
        while True:
            with listener.accept()[0] as accepted:
                multiprocessing.get_context("fork").Process(target=_answer, args=[accepted]).start()
