"""Runs the `on_gap=` function of a client's subscription, in a task or on a thread of its own.

The gaps during one run share one further run. The function's exceptions are logged.
"""

import contextvars
import inspect
import logging
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from fdn.client.awaitables import resolved
from fdn.errors import ConfigError
from fdn.values import annotations
from fdn.values.exception_reports import log_failure

if TYPE_CHECKING:
    from fdn.client.driver import Driver

__all__ = ("GapNotices",)

_log = logging.getLogger("fdn.client")


class GapNotices:
    """Calls one function for the gaps of one subscription. The gaps during a call share one further call.

    Raises:
        ConfigError: The client cannot call `function` without arguments.
    """

    def __init__(self, client: "Driver", pattern: str, function: Callable[[], object]) -> None:
        if not _takes_no_argument(function):
            raise ConfigError(f"on_gap={function!r}", hint="expected a function without arguments")
        if client._BLOCKS and inspect.iscoroutinefunction(function):
            raise ConfigError("on_gap= is an `async def`", hint="subscribe with fdn.Client, or make it a `def`")
        self._client = client
        self._pattern = pattern
        self._function = function
        self._lock = threading.Lock()
        self._is_due = self._is_running = False

    def notify(self) -> None:
        """Schedule a call. The client's core calls this method, so it runs no user code."""
        with self._lock:
            was_running, self._is_due, self._is_running = self._is_running, True, True
        if not was_running and not self._client._core.is_closing:
            contextvars.Context().run(self._client._in_background, self._run)

    async def _run(self) -> None:
        while self._take_due():
            try:
                await resolved(self._function())
            except Exception as error:
                log_failure(_log, error, "on_gap of %s failed", self._pattern)

    def _take_due(self) -> bool:
        with self._lock:
            is_due, self._is_due = self._is_due, False
            self._is_running = is_due
        return is_due


def _takes_no_argument(function: object) -> bool:
    if not callable(function):
        return False
    try:
        annotations.signature(function).bind()
    except TypeError:
        return False
    except ValueError:
        return True  # a built-in method, such as `dict.clear`, has no signature
    return True
