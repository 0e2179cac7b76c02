"""Tells a loop in virtual time that a thread or a worker process is busy."""

import asyncio
import contextlib

__all__ = ("outside_the_loop",)


def outside_the_loop(*, is_timed: bool) -> contextlib.AbstractContextManager[None]:
    """Keep a virtual clock from jumping while a worker is busy. `is_timed` lets it run at real speed."""
    hold = getattr(asyncio.get_running_loop(), "hold_clock", None)
    return contextlib.nullcontext() if hold is None else hold(real_speed=is_timed)
