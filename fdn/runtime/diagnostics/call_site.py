"""Finds the line of the application that called fdn, for errors that are shown without a traceback."""

import inspect
import sys
import traceback
from collections.abc import Iterable
from types import FrameType

__all__ = ("call_site", "raise_site")


def call_site() -> str:
    """Describe the application's running call as ` (lock at FILE:LINE)`. Empty if no application code is running."""
    return _describe(traceback.walk_stack(inspect.currentframe()))


def raise_site(error: BaseException) -> str:
    """Describe the application's call that raised `error`, in the format of `call_site`."""
    return _describe(reversed([*traceback.walk_tb(error.__traceback__)]))


def _describe(innermost_first: Iterable[tuple[FrameType, int]]) -> str:
    called = ""
    for frame, line in innermost_first:
        module, code = frame.f_globals.get("__name__", ""), frame.f_code
        package = module.partition(".")[0]
        if module == "asyncio.events":  # the frames beyond the event loop belong to no task
            break
        if package == "fdn":
            # report the called method, not the descriptor that loads it lazily
            called = called if code.co_name == "__get__" else code.co_name
        elif package not in sys.stdlib_module_names:
            return f" ({called or code.co_name} at {code.co_filename}:{line})"
    return ""
