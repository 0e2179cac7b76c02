"""A thread pool for the disk I/O of blobs, so that the event loop does not block."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

__all__ = ("BlobThreadPool",)

T = TypeVar("T")
_COUNT: Final = 4


class BlobThreadPool:
    """One node's thread pool for blobs. Its threads start when first used."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(_COUNT, thread_name_prefix="fdn-blob")

    async def run(self, work: Callable[..., T], *arguments: Any) -> T:
        """Run `work` on a thread, and return its result. On cancellation, wait for it to end, and close its result."""
        future = asyncio.get_running_loop().run_in_executor(self._executor, work, *arguments)
        try:
            await asyncio.wait((future,))  # `shield` logs the error of work that nobody awaits
            return future.result()
        except asyncio.CancelledError:
            await asyncio.wait((future,))
            opened: Any = None if future.cancelled() or future.exception() is not None else future.result()
            if hasattr(opened, "close"):
                opened.close()
            raise

    def close(self) -> None:
        """Accept no further work, and cancel the queued work. Do not wait for running work."""
        self._executor.shutdown(wait=False, cancel_futures=True)
