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

from fdn.scopes.context import NestedScope, Scope, lift_callbacks, loop_time, nested

__all__ = ("for_another_process", "share_deadline")

_LINGER_S: Final = 60.0  # how long a marker file stays after its deadline, at least


class _FileDeadline(NamedTuple):
    """A picklable deadline that applies only while the file at `path` exists."""

    path: str
    at: float

    @property
    def deadline_at(self) -> float:
        return self.at if os.path.exists(self.path) else 0.0


# by `id()` of the call's scope: the scope, its deadline, and the owner's pid
_marker_files: dict[int, tuple[Scope, _FileDeadline, int]] = {}


def share_deadline(scope: Scope) -> _FileDeadline | None:
    """Return the deadline of the call that `scope` belongs to, backed by a marker file; None without a deadline."""
    call = scope.call if isinstance(scope, NestedScope) else scope
    if not isinstance(call, Scope):
        return call if isinstance(call, _FileDeadline) else None
    if (known := _marker_files.get(id(call))) is not None:
        return known[1]
    if not (at := call.deadline_at):
        return None
    _remove_expired(loop_time() - _LINGER_S)
    try:
        descriptor, path = tempfile.mkstemp(prefix="fdn-deadline-")
    except OSError:  # the work still runs, only without a deadline
        return None
    os.close(descriptor)
    _marker_files[id(call)] = call, (file_deadline := _FileDeadline(path, at)), os.getpid()
    lift_callbacks[id(call)] = lambda: _lift(id(call))
    if not call.deadline_at:  # another thread has replied meanwhile
        _lift(id(call))
    return file_deadline


def for_another_process(scope: Scope) -> Scope:
    """Return a copy of `scope` for another process, whose deadline is still lifted by the call's reply."""
    return nested(scope, call=share_deadline(scope))


def _lift(key: int) -> None:
    """Forget a call's deadline, and remove its marker file if this process has created it."""
    lift_callbacks.pop(key, None)
    if (known := _marker_files.pop(key, None)) is not None and known[2] == os.getpid():
        with contextlib.suppress(OSError):
            os.unlink(known[1].path)


@atexit.register
def _remove_expired(expired_before: float = float("inf")) -> None:
    """Remove the marker files of the deadlines up to `expired_before`; by default, all of them."""
    for key, (_, file_deadline, _) in list(_marker_files.items()):
        if file_deadline.at <= expired_before:
            _lift(key)
