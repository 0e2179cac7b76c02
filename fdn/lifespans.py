"""Runs the lifespans of a node's apps: their set-up before the node serves, and their tear-down afterwards.

All lifespans are entered and exited in one task. A task group, timeout or cancel scope around a lifespan's `yield`
depends on that, because it must end in the task in which it began.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Any

from fdn.declarations import AppContents
from fdn.errors import Error
from fdn.scopes.background import start_task, stop_task
from fdn.scopes.submissions import confirmed
from fdn.values.exception_reports import exc_info, summary_of

__all__ = ("Lifespans",)

_log = logging.getLogger(__name__)


class Lifespans:
    """Enters the lifespans of a node's apps in order, and exits them in reverse order. An instance is used once.

    Args:
        on_failure: Called in the lifespans' task when a lifespan fails after its set-up, for example in a task group
            around its `yield`. All other lifespans have been exited by then.

    Attributes:
        failure: The error of a lifespan that failed after its set-up and before `leave`, or None.
    """

    def __init__(self, apps: Sequence[AppContents], node: Any, on_failure: Callable[[], None]) -> None:
        self._apps = apps
        self._node = node
        self._on_failure = on_failure
        self._should_exit = asyncio.Event()
        self._entered: asyncio.Future[None] | None = None
        self._task: asyncio.Task[None] | None = None
        self.failure: Error | None = None

    def __len__(self) -> int:
        return sum(len(app.lifespans) for app in self._apps)

    async def enter(self) -> None:
        """Run the set-up of all lifespans. If one raises, exit the earlier ones, and raise its error.

        Raises:
            Error: A set-up failed. An exception of another class becomes the cause of the `Error`.
        """
        loop = asyncio.get_running_loop()
        self._entered = loop.create_future()
        self._task = start_task(self._run(), loop, name="fdn-lifespans")
        try:
            await asyncio.shield(self._entered)
        except asyncio.CancelledError:
            await stop_task(self._task)
            raise

    async def leave(self) -> None:
        """Run the tear-down of all lifespans, and log their errors. Cancelling this call cancels the tear-down."""
        self._should_exit.set()
        if self._task is None:
            return
        try:
            await asyncio.wait([self._task])
        except asyncio.CancelledError:
            await stop_task(self._task)
            raise

    async def _run(self) -> None:
        """Enter all lifespans, wait for `leave`, and exit them. This is the body of the lifespans' task."""
        assert self._entered is not None
        try:
            async with contextlib.AsyncExitStack() as stack:
                for app in self._apps:
                    for lifespan in app.lifespans:
                        await _enter(stack, app, lifespan(self._node))
                self._entered.set_result(None)
                await self._should_exit.wait()
        except Exception as error:
            if not self._entered.done():
                self._entered.set_exception(error)
            elif self._should_exit.is_set():
                _log.exception("a lifespan failed during shutdown")
            else:
                _log.exception("a lifespan ended by itself")
                self.failure = (
                    error if isinstance(error, Error) else Error(f"a lifespan ended by itself: {summary_of(error)}")
                )
                self.failure.__cause__ = error
                self._on_failure()
        finally:
            self._entered.cancel()  # has no effect if the future is done


async def _enter(stack: contextlib.AsyncExitStack, app: AppContents, lifespan: Any) -> None:
    async def leave(*error: Any) -> Any:
        return await confirmed(lifespan.__aexit__(*error))

    async def enter() -> None:
        await lifespan.__aenter__()
        stack.push_async_exit(leave)

    try:
        await confirmed(enter())
    except Error:
        raise
    except Exception as error:
        _log.error("the lifespan of app %s failed", app.name, exc_info=exc_info(error), extra={"app": app.name})
        raise Error(
            f'the lifespan of app "{app.name}" failed: {summary_of(error)}', hint="the log shows its traceback"
        ) from error
