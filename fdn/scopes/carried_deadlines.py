"""Carries a call's deadline to another process of this machine, so that the call's answer still lifts it there.

The deadline holds while an empty file exists. The answer removes the file. The file of an unanswered call is removed
some time after its deadline, or when the process exits.
"""

import atexit
import contextlib
import os
import tempfile
from typing import Final, NamedTuple

from fdn.scopes.context import NestedScope, Scope, lifted_with, loop_time, nested

__all__ = ("for_another_process", "mark")

_LINGER_S: Final = 60.0  # after the deadline


class _MarkedDeadline(NamedTuple):
    path: str
    at: float

    @property
    def deadline_at(self) -> float:
        return self.at if os.path.exists(self.path) else 0.0


_marks: dict[int, tuple[Scope, _MarkedDeadline, int]] = {}  # by the id of the call's scope; with the owner's pid


def mark(scope: Scope) -> _MarkedDeadline | None:
    """Return the deadline of the call that `scope` belongs to, as other processes can read it; None without one."""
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
    except OSError:  # without a deadline, the work still gets done
        return None
    os.close(descriptor)
    _marks[id(call)] = call, (marked := _MarkedDeadline(path, at)), os.getpid()
    lifted_with[id(call)] = lambda: _lift(id(call))
    if not call.deadline_at:  # another thread has answered meanwhile
        _lift(id(call))
    return marked


def for_another_process(scope: Scope) -> Scope:
    """Return a copy of `scope` that follows the call's answer from any process."""
    return nested(scope, call=mark(scope))


def _lift(key: int) -> None:
    lifted_with.pop(key, None)
    if (known := _marks.pop(key, None)) is not None and known[2] == os.getpid():
        with contextlib.suppress(OSError):
            os.unlink(known[1].path)


@atexit.register
def _remove(expired_before: float = float("inf")) -> None:
    for key, (_, marked, _) in list(_marks.items()):
        if marked.at <= expired_before:
            _lift(key)
