"""Two-stage Ctrl-C for a parent of nodes: the first signal requests a graceful stop, the second an immediate one."""

import asyncio
import contextlib
import signal
import time
from typing import Any, Final

from fdn.errors import Error
from fdn.hosting.stop_signals import StopSignals, ignore_sigterm_at_exit
from fdn.scopes.background import start_task
from fdn.values.lost_output import has_controlling_terminal, survive_closed_pipe, survive_closed_terminal

__all__ = ("Interrupt",)

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Interrupt:
    """A context manager that handles this process's SIGINT, SIGTERM and SIGHUP. Use it on the main thread.

    Attributes:
        first: Set by the first signal.
        second: Set by a further signal that is not a duplicate: see `fdn.hosting.stop_signals`.
    """

    def __init__(self) -> None:
        self.first = asyncio.Event()
        self.second = asyncio.Event()
        self._signals = StopSignals()
        self._outlives_terminal = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN and has_controlling_terminal()

    def __enter__(self) -> "Interrupt":
        self._loop = asyncio.get_running_loop()
        survive_closed_terminal()
        for number in _SIGNALS:
            self._loop.add_signal_handler(number, self.on_signal, number)
        return self

    def __exit__(self, *exception: object) -> None:
        for number in _SIGNALS:
            self._loop.remove_signal_handler(number)

    def on_signal(self, number: int = signal.SIGINT) -> None:
        """Count one signal. Under `nohup`, the SIGHUP of a closed terminal does not count."""
        if number == signal.SIGHUP and self._outlives_terminal and not has_controlling_terminal():
            return
        match self._signals.classify(number, time.monotonic()):
            case "drain":
                ignore_sigterm_at_exit()
                survive_closed_pipe()
                self.first.set()
            case "abort":
                self.second.set()

    async def finishes(self, task: "asyncio.Task[Any]") -> bool:
        """Return whether a task finishes before the first signal. Otherwise cancel the task, and wait for its end."""
        signalled = start_task(self.first.wait())
        try:
            await asyncio.wait({task, signalled}, return_when=asyncio.FIRST_COMPLETED)
            return task.done()
        finally:
            signalled.cancel()
            if not task.done():
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError, Error):
                    await task
