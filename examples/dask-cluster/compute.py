"""Adds a matrix to its transpose. The workers exchange the blocks directly."""

import sys

import dask.array as da
from distributed import Client

import muster

with muster.Client() as cluster:
    entry = cluster.kv.get("dask/scheduler")
if entry is None:
    sys.exit("no scheduler runs: muster explain dask-scheduler")

with Client(entry.value.decode()):
    ones = da.ones((4000, 4000), chunks=1000)
    print((ones + ones.T).sum().compute())
