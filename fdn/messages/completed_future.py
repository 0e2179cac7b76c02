"""A completed future, returned by a send that had nothing to wait for.

A coroutine that never waits still costs its frame. A future that is done costs the `await` alone, and one serves every
send of a node.
"""

import asyncio
import collections.abc
from typing import Any, NoReturn, TypeVar

__all__ = ("CompletedFuture", "completed_future")

T = TypeVar("T")


class CompletedFuture(asyncio.Future[T]):
    """A completed future that also passes as a coroutine, such as in `create_task` or a `TaskGroup`."""

    def send(self, value: Any) -> NoReturn:
        """Implement the coroutine protocol: finish at once with the result."""
        raise StopIteration(self.result())

    def throw(self, error: BaseException, *_: Any) -> NoReturn:
        """Implement the coroutine protocol: raise `error`, as for a task that is cancelled before its first step."""
        raise error

    def close(self) -> None:
        """Implement the coroutine protocol: do nothing."""


collections.abc.Coroutine.register(CompletedFuture)


def completed_future(result: T, loop: asyncio.AbstractEventLoop) -> CompletedFuture[T]:
    """Return a future on `loop` that gives `result` each time it is awaited."""
    done: CompletedFuture[T] = CompletedFuture(loop=loop)
    done.set_result(result)
    return done
