"""Runs joblib, and with it scikit-learn, on a pool (docs/python/process-pools.md).

    import muster.joblib

    with joblib.parallel_config(backend="muster", pool="pool"):
        search.fit(X, y)

joblib has no entry points for backends, so importing this module registers it.
"""

# ruff: noqa: SLF001 (this is a part of the executor)

from __future__ import annotations

from concurrent.futures import Future
from typing import Any, Final
from weakref import WeakKeyDictionary

import joblib
from joblib.parallel import AutoBatchingMixin, ParallelBackendBase

from muster.client import _spans
from muster.client.batches.futures import PicklingExecutor
from muster.client.blocking import Client
from muster_protocol.errors import UsageError

__all__: list[str] = []

SHARED_LENGTH_MIN: Final = 100
"""An argument with so many items may be the data set, such as a list of documents."""


class _PoolBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]  # it has no types
    """`pool`: the name of a pool, or an executor."""

    default_n_jobs = -1
    supports_retrieve_callback = True

    def __init__(self, pool: object = None, nesting_level: int | None = None) -> None:
        super().__init__(nesting_level=nesting_level)
        if isinstance(pool, str):
            pool = Client().executor(pool)
        if not isinstance(pool, PicklingExecutor):
            raise UsageError(
                'the backend "muster" needs pool="NAME", or pool=cluster.executor(...)'
            )
        self._pool = pool
        self._executors = WeakKeyDictionary[Any, PicklingExecutor]()
        """One for each `Parallel`: they share this backend, but fail separately."""
        self._contexts = WeakKeyDictionary[Any, str]()
        """The trace context of each. joblib submits most batches from other threads."""

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs must not be 0")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        # With 1, joblib would run the calls in this process.
        return max(2, self._pool._max_workers + 1 + (n_jobs or -1))

    def configure(self, n_jobs: int | None = -1, parallel: object = None, **_options: Any) -> int:
        self.parallel = parallel
        count = self.effective_n_jobs(n_jobs)
        executor = self._executors[parallel] = self._pool._sibling()
        self._contexts[parallel] = _spans.current()
        executor._jobs_max = None if n_jobs in (None, -1) else count
        return count

    def submit(self, func: Any, callback: Any) -> Future[Any]:
        """`func`: a batch. joblib expects each error in the callback, and else waits for ever."""
        try:
            executor = self._executors[callback.parallel]
            self._share_arguments(func, executor)
            batch = executor._prepared(func, calls_max=1)
            future = executor._submit(batch, (), {}, self._contexts[callback.parallel])
        except Exception as error:  # noqa: BLE001 (the user's classes; the future gets it)
            future = Future[Any]()
            future.set_exception(error)
        future.add_done_callback(callback)
        return future

    apply_async = submit  # its name before joblib 1.5

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:  # noqa: ARG002 (it stays ready)
        for parallel, executor in [*self._executors.items()]:
            if parallel._aborting:
                executor.cancel_all()

    def terminate(self) -> None:
        self.reset_batch_stats()

    def _share_arguments(self, batch: Any, executor: PicklingExecutor) -> None:
        """Pickle each long argument on its own, so that the executor recognises it in the next
        batch. By itself, it recognises only the memory of contiguous arrays."""
        handles: dict[int, object] = {}

        def shared(value: object) -> object:
            if id(value) not in handles:
                handles[id(value)] = executor.put(value) if _is_long(value) else value
            return handles[id(value)]

        batch.items = [
            (function, [*map(shared, args)], {name: shared(each) for name, each in kwargs.items()})
            for function, args, kwargs in batch.items
        ]


def _is_long(value: object) -> bool:
    if isinstance(value, list | tuple | dict | set | str | bytes):
        return len(value) >= SHARED_LENGTH_MIN
    return hasattr(type(value), "shape") and hasattr(type(value), "__len__")


joblib.register_parallel_backend("muster", _PoolBackend)
