"""Discards the output that has lost its reader, so that a `print` or a log line cannot abort a drain.

The stream objects stay the same, because log handlers and the program hold references to them.
"""

import contextlib
import errno
import io
import os
import stat
import sys
from collections.abc import Callable
from typing import Any

__all__ = ("has_controlling_terminal", "survive_closed_pipe", "survive_closed_terminal")


def survive_closed_terminal() -> None:
    """Make standard output and error discard their text once their terminal has closed.

    Call it at the start: a write can fail before SIGHUP arrives.
    """
    _discard_on(errno.EIO, stat.S_ISCHR)


def survive_closed_pipe() -> None:
    """Make standard output and error discard their text while their pipe has no reader. Ctrl-C ends a `tee` too.

    Call it at a stop signal. Until then, a program may rely on `BrokenPipeError`.
    """
    _discard_on(errno.EPIPE, lambda mode: stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode))


def has_controlling_terminal() -> bool:
    """Return whether this process has a controlling terminal. A closed terminal does not count."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


def _discard_on(code: int, has_type: Callable[[int], bool]) -> None:
    for stream in (sys.__stdout__, sys.__stderr__, sys.stdout, sys.stderr):
        buffer = getattr(stream, "buffer", None)
        with contextlib.suppress(OSError, ValueError):  # the program has closed or detached the stream
            file = getattr(buffer, "raw", buffer)  # `python -u` has no buffer in between
            if type(file) is io.FileIO and has_type(os.fstat(file.fileno()).st_mode):
                vars(file).setdefault("write", _discarding(file.write, code))


def _discarding(write: Callable[[Any], int], code: int) -> Callable[[Any], int]:
    def write_or_discard(data: Any) -> int:
        try:
            return write(data)
        except OSError as error:
            if error.errno != code:
                raise
            return memoryview(data).nbytes

    return write_or_discard
