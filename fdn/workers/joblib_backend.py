"""`node.joblib()`: a backend for `joblib.Parallel` over a node's executor."""

import concurrent.futures
from collections.abc import Callable
from typing import Any

from joblib.parallel import AutoBatchingMixin, ParallelBackendBase

from fdn.errors import BadRequest
from fdn.transports.offload import EXECUTOR
from fdn.workers.call_copies import definitions_of, run_batch
from fdn.workers.executor import NodeExecutor
from fdn.workers.task_options import task_of

__all__ = ("JoblibBackend",)


class JoblibBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]  # joblib has no types
    """Runs joblib's batches. Across the cluster, a batch is unpacked, and its functions travel by name."""

    default_n_jobs = -1
    supports_retrieve_callback = True
    supports_inner_max_num_threads = True

    def __init__(self, executor: NodeExecutor) -> None:
        super().__init__(nesting_level=0)
        self._executor = executor
        self._executors = {0: executor}  # by `inner_max_num_threads`
        self._owners: dict[concurrent.futures.Future[Any], Any] = {}  # the `Parallel` of each unfinished batch

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of batches to run at once. A negative number counts down from all workers."""
        if n_jobs == 0:
            raise ValueError("n_jobs=0 has no meaning; pass -1 for all workers")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        return max(2, self._executor._max_workers + 1 + (n_jobs or -1))  # with 1, joblib would bypass the backend

    def start_call(self) -> None:
        """Select the workers whose libraries have `inner_max_num_threads`. Refuse to block the node's loop."""
        executor, threads = self._executors[0], self.inner_max_num_threads or 0
        executor._check_thread()
        executor.begin_map()
        if executor._pool is not None:
            if threads not in self._executors:
                self._executors[threads] = executor._node._pools.local_executor(
                    executor._node, executor._pool.limits, threads
                )
            self._executor = self._executors[threads]
        elif threads > 1:
            raise BadRequest(
                f"inner_max_num_threads={threads} cannot change the workers of a cluster",
                hint="set OMP_NUM_THREADS for the nodes, or use node.joblib(local=True)",
            )

    def submit(self, func: Any, callback: Callable[[Any], None] | None = None) -> concurrent.futures.Future[Any]:
        """Schedule a batch. An error goes into the future, because joblib also submits from its callbacks."""
        executor = self._executor
        try:
            functions = [function for function, _, _ in func.items]
            # each call of a task has its own timeout and retries
            if executor._pool is None or any(map(task_of, functions)):
                future = executor.submit_batch(func.items)
            else:
                future = executor.submit(run_batch, definitions_of(functions), func)
        except Exception as error:
            future = concurrent.futures.Future()
            future.set_exception(error)
        self._owners[future] = getattr(callback, "parallel", None)
        future.add_done_callback(self._owners.pop)
        if callback is not None:  # it reads the user's iterator, which may block or submit
            future.add_done_callback(lambda done: EXECUTOR.submit(callback, done))
        return future

    apply_async = submit  # the name before joblib 1.5

    def retrieve_result_callback(self, out: concurrent.futures.Future[Any]) -> Any:
        """Return the results of a batch, or raise its error."""
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel the batches of the `Parallel` that has failed. Other calls may share this backend."""
        # joblib sets `_aborting` on the `Parallel` that has failed; a batch without a known owner is aborted too
        futures = {future for future, it in self._owners.copy().items() if getattr(it, "_aborting", True)}
        for executor in list(self._executors.values()):
            executor.abort(futures)

    def terminate(self) -> None:
        """Forget the batch size. The workers stay for the next call."""
        self.reset_batch_stats()
