"""Shares a call's deadline with another process on this machine, through a marker file.

A call's deadline is lifted when its handler replies, so that work which the handler leaves running does not time out.
Another process cannot see that change in memory. It therefore applies the deadline only while an empty temporary file
exists, and the reply removes the file.

The file of a call that never gets a reply is removed some time after its deadline, or when the process exits.
"""

import atexit
import contextlib
import os
import tempfile
from typing import Final, NamedTuple

from fdn.scopes.context import NestedScope, Scope, lifted_with, loop_time, nested

__all__ = ("for_another_process", "mark")

_LINGER_S: Final = 60.0  # how long a marker file stays after its deadline, at least


class _MarkedDeadline(NamedTuple):
    """A picklable deadline that applies only while the file at `path` exists."""

    path: str
    at: float

    @property
    def deadline_at(self) -> float:
        return self.at if os.path.exists(self.path) else 0.0


# by `id()` of the call's scope: the scope, its deadline, and the owner's pid
_marks: dict[int, tuple[Scope, _MarkedDeadline, int]] = {}


def mark(scope: Scope) -> _MarkedDeadline | None:
    """Return the deadline of the call that `scope` belongs to, backed by a marker file; None without a deadline."""
    call = scope.call if isinstance(scope, NestedScope) else scope
    if not isinstance(call, Scope):
        return call if isinstance(call, _MarkedDeadline) else None
    if (known := _marks.get(id(call))) is not None:
        return known[1]
    if not (at := call.deadline_at):
        return None
    _remove(loop_time() - _LINGER_S)
    try:
        descriptor, path = tempfile.mkstemp(prefix="fdn-deadline-")
    except OSError:  # the work still runs, only without a deadline
        return None
    os.close(descriptor)
    _marks[id(call)] = call, (marked := _MarkedDeadline(path, at)), os.getpid()
    lifted_with[id(call)] = lambda: _lift(id(call))
    if not call.deadline_at:  # another thread has replied meanwhile
        _lift(id(call))
    return marked


def for_another_process(scope: Scope) -> Scope:
    """Return a copy of `scope` for another process, whose deadline is still lifted by the call's reply."""
    return nested(scope, call=mark(scope))


def _lift(key: int) -> None:
    """Forget a call's deadline, and remove its marker file if this process has created it."""
    lifted_with.pop(key, None)
    if (known := _marks.pop(key, None)) is not None and known[2] == os.getpid():
        with contextlib.suppress(OSError):
            os.unlink(known[1].path)


@atexit.register
def _remove(expired_before: float = float("inf")) -> None:
    """Remove the marker files of the deadlines up to `expired_before`; by default, all of them."""
    for key, (_, marked, _) in list(_marks.items()):
        if marked.at <= expired_before:
            _lift(key)
