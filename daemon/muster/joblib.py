"""Runs joblib, and with it scikit-learn, on a pool (docs/python/process-pools.md).

    import muster.joblib

    with joblib.parallel_config(backend="muster", pool="pool"):
        search.fit(X, y)

joblib has no entry points for backends, so importing this module registers it.
"""

# ruff: noqa: SLF001 (this is a part of the executor)

from __future__ import annotations

import warnings
from concurrent.futures import Future
from typing import Any, Final
from weakref import WeakKeyDictionary

import joblib
from joblib.parallel import AutoBatchingMixin, ParallelBackendBase
from msgspec.structs import replace

from muster.client import _spans
from muster.client.batches.futures import PicklingExecutor
from muster.client.batches.joblib_batches import BatchPickler
from muster.client.blocking import Client
from muster_protocol.errors import UsageError

__all__: list[str] = []

STANDARD_OPTIONS: Final = frozenset(
    ("context", "max_nbytes", "mmap_mode", "prefer", "require", "temp_folder", "verbose")
)
"""joblib passes these to every backend, whether or not the user has set them."""


class _PoolBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]  # it has no types
    """`pool`: the name of a pool, or an executor. `options`: defaults for each `Parallel`."""

    default_n_jobs = -1
    supports_retrieve_callback = True

    def __init__(
        self, pool: object = None, nesting_level: int | None = None, **options: Any
    ) -> None:
        super().__init__(nesting_level=nesting_level)
        if isinstance(pool, str):
            pool = Client().executor(pool)
        if not isinstance(pool, PicklingExecutor):
            raise UsageError(
                'the backend "muster" needs pool="NAME", or pool=cluster.executor(...)'
            )
        self._pool = pool
        self._options = options
        self._picklers = WeakKeyDictionary[Any, BatchPickler]()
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

    def configure(self, n_jobs: int | None = -1, parallel: object = None, **options: Any) -> int:
        self.parallel = parallel
        count = self.effective_n_jobs(n_jobs)
        executor = self._executors[parallel] = self._pool._sibling()
        self._contexts[parallel] = _spans.current()
        executor._jobs_max = None if n_jobs in (None, -1) else count
        pickler = self._picklers[parallel] = BatchPickler(executor._generators, executor._parts)
        options = self._options | options
        initializer = options.pop("initializer", None)
        initargs = options.pop("initargs", ())
        if initializer is not None and count > 1:
            pickler.set_initializer(initializer, initargs)
        for name in sorted(options.keys() - STANDARD_OPTIONS):
            warnings.warn(f'{name} has no effect with the backend "muster"', stacklevel=4)
        return count

    def submit(self, func: Any, callback: Any) -> Future[Any]:
        """`func`: a batch. joblib expects each error in the callback, and else waits for ever."""
        try:
            executor = self._executors[callback.parallel]
            portable = self._picklers[callback.parallel].portable(func)
            batch = replace(executor._prepared(portable, calls_max=1), name=type(func).__name__)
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


joblib.register_parallel_backend("muster", _PoolBackend)
