"""Warnings about locks, permits and queue items that their holder does not release.

The watch never releases anything: the work that a lock protects may still be running. A job queue returns a dropped
item itself.
"""

import asyncio
import inspect
import logging
import weakref
from collections.abc import Callable

from fdn.coordination.locks.claim_ticket import ClaimSpec
from fdn.coordination.locks.lease import HeldLease, LeaseState

__all__ = ("watch_for_leak",)

_log = logging.getLogger(__name__)


def watch_for_leak(hold: object, what: ClaimSpec, lease: HeldLease, warn_s: float) -> Callable[[], None]:
    """Warn when `hold` is garbage-collected, and when `warn_s` seconds have passed.

    Args:
        hold: The object that the holder needs for the release.
        what: Kind and name, for the log.
        lease: A hold whose lease has expired causes no warning.
        warn_s: Seconds until the warning about a long hold; 0 turns that warning off.

    Returns:
        The function that ends the watch.
    """
    site = _call_site()

    def warn(problem: str) -> None:
        if lease.state is not LeaseState.EXPIRED:
            _log.warning("%s%s %s", what, site, problem)

    outcome = "its item returns to the queue" if what.kind == "queue" else "stays taken until this node stops"
    dropped = weakref.finalize(hold, warn, f"was dropped without release(), and {outcome}; use `async with`")
    dropped.atexit = False
    overdue = f"has not been released for {warn_s:g} s (consensus.hold_warn_s)"
    timer = asyncio.get_running_loop().call_later(warn_s, warn, overdue) if warn_s else None

    def end() -> None:
        dropped.detach()
        if timer is not None:
            timer.cancel()

    return end


def _call_site() -> str:
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("fdn."):
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__name__", "").startswith("asyncio."):
        return ""  # a blocking caller's frames are on another thread
    return f", acquired at {frame.f_code.co_filename}:{frame.f_lineno},"
