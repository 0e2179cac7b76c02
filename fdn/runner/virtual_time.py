"""Support for virtual time in tests: it holds the loop's clock while a thread or worker process is busy."""

import asyncio
import contextlib

__all__ = ("hold_virtual_clock",)


def hold_virtual_clock(*, is_timed: bool, function: str = "") -> contextlib.AbstractContextManager[None]:
    """Return a context manager that keeps a virtual clock from jumping. On a real loop it does nothing.

    Args:
        is_timed: Whether the clock advances at real speed meanwhile, so that timeouts can fire.
        function: The name of the application's function that runs on a thread meanwhile.
    """
    hold = getattr(asyncio.get_running_loop(), "hold_clock", None)
    return contextlib.nullcontext() if hold is None else hold(real_speed=is_timed, function=function)
