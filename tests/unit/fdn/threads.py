"""A thread that ends before its event loop runs again."""

import concurrent.futures
import contextvars


def in_finished_thread(function, *arguments):
    """Act as `await asyncio.to_thread(...)` does from Python 3.13 on, if the thread is already done."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        return pool.submit(contextvars.copy_context().run, function, *arguments).result(30)
