"""`ScopeBlock`: sets the scope for a `with` block, even if the block encloses a generator's `yield`.

A block normally restores the context variable with a token. That fails in a generator: its block can end in another
context than it began in, out of order, or long after the consumer has left the loop. The block then *revokes* its scope
instead. It overwrites the scope's fields with the outer values, so that every context that still holds the scope stops
propagating it.

A block is *open* from `__enter__` on. It then ends either *closed*, by its tokens, or *revoked*.

Revocation cascades. Suppose that block B lies inside block A, and is revoked first. A context may still hold B's scope,
which now has A's values. So A remembers that scope in `_revoked_within`, and overwrites it too if A is revoked.
"""

import asyncio
import contextlib
import contextvars
import functools
import inspect
import os
import sys
import types
import weakref
from typing import Any

import msgspec

from fdn.values.text import split_list
from fdn.warnings.kinds import WarningKind
from fdn.warnings.log import WarningLog
from fdn.warnings.messages import BLOCK_LOSES_CONTEXT

__all__ = ("ScopeBlock", "warn_in_process", "warning_logs")

# The warning logs of the running nodes. A block belongs to no node, so it warns on each of them.
warning_logs: weakref.WeakSet[WarningLog] = weakref.WeakSet()
_innermost: contextvars.ContextVar["ScopeBlock | None"] = contextvars.ContextVar("fdn_block", default=None)


class ScopeBlock:
    """A context manager that sets `variable` to `inner`. `outer` holds the values that apply outside the block."""

    def __init__(self, variable: contextvars.ContextVar[Any], outer: msgspec.Struct, inner: msgspec.Struct) -> None:
        self._variable = variable
        self._outer = outer
        self._inner = inner
        # The scopes of the nested block that was revoked last; they hold the values of `inner`. Earlier ones are not
        # kept, so a loop of revoked blocks needs constant memory.
        self._revoked_within: list[msgspec.Struct] = []
        self._is_open = True
        self._is_revoked = False

    def __enter__(self) -> None:
        self._parent = _open_block(_innermost.get())
        self._tokens = self._variable.set(self._inner), _innermost.set(self)
        # After `break`, an async generator is dropped at once, but asyncio closes it only in a later pass of the loop.
        # A weak reference revokes the scope at the drop.
        self._watches = [weakref.ref(it, lambda _: self._revoke()) for it in _async_generators(sys._getframe(1))]

    def __exit__(self, *exception: object) -> None:
        block = _innermost.get()
        while block is not None and block is not self:
            block = block._parent
        if block is self and self._is_open:
            with contextlib.suppress(ValueError):  # raised if this context is a copy of the one that began the block
                self._variable.reset(self._tokens[0])
                _innermost.reset(self._tokens[1])
                self._is_open, self._watches = False, []
        elif self._is_open and exception[0] is not GeneratorExit and self._has_lost_context(sys._getframe(1)):
            _warn_of_lost_context(sys._getframe(1))
        self._revoke()

    def _has_lost_context(self, frame: types.FrameType) -> bool:
        """Return whether a block that is missing from the context at its end has failed to apply to its own code.

        On a loop, that holds for an async generator. On a thread, it holds if the block began in another context.
        """
        if asyncio._get_running_loop() is not None:
            return bool(self._watches) and not _is_context_manager(frame)
        innermost = _innermost.get()
        try:
            _innermost.reset(self._tokens[1])
        except ValueError:
            return True
        _innermost.set(innermost)
        return False

    def _revoke(self) -> None:
        """Overwrite this block's scope, and the revoked scopes nested in it, with the values outside the block."""
        if not self._is_open:
            return
        self._is_open, self._is_revoked, self._watches = False, True, []
        # A revoked parent's values apply nowhere, so take those from outside the parent.
        while self._parent is not None and self._parent._is_revoked:
            self._outer, self._parent = self._parent._outer, self._parent._parent
        scopes = [self._inner, *self._revoked_within]
        for name in self._outer.__struct_fields__:
            if isinstance(getattr(type(self._outer), name), property):
                continue  # a computed field, such as `NestedScope.deadline_at`, has no slot to write
            for scope in scopes:
                msgspec.structs.force_setattr(scope, name, getattr(self._outer, name))
        if self._parent is not None:
            self._parent._revoked_within = scopes


def _is_context_manager(frame: types.FrameType | None) -> bool:
    """Return whether `contextlib` drives the nearest async generator, whose block then serves its user."""
    while frame is not None and not frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR:
        frame = frame.f_back
    return frame is not None and frame.f_back is not None and frame.f_back.f_globals is vars(contextlib)


def _warn_of_lost_context(frame: types.FrameType) -> None:
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith(("fdn.", "contextlib")):
        frame = frame.f_back
    place = f"the block in {frame.f_code.co_qualname} ({frame.f_code.co_filename}:{frame.f_lineno})"
    warn_in_process(BLOCK_LOSES_CONTEXT, place, "its headers, deadline or trace have not applied after its yield")


def warn_in_process(kind: WarningKind, place: str, detail: str) -> None:
    """Warn from code that has no node or client at hand: on each node of this process, or else only in the log."""
    for warnings in list(warning_logs) or [_warnings_without_node()]:
        warnings.warn(kind, place, detail)


@functools.cache
def _warnings_without_node() -> WarningLog:
    return WarningLog(off=split_list(os.environ.get("FDN_WARNINGS_OFF", "")))


def _open_block(block: ScopeBlock | None) -> ScopeBlock | None:
    """Return the nearest block that is still open, from `block` outwards."""
    while block is not None and not block._is_open:
        block = block._parent
    return block


def _async_generators(frame: types.FrameType | None) -> list[object]:
    """Return the async generator whose body enters the block, and the async generators that iterate over it.

    A dropped generator keeps its inner generators alive until it is closed, so the block must watch all of them.
    """
    while frame is not None and (frame.f_code.co_flags & inspect.CO_GENERATOR or frame.f_globals is vars(contextlib)):
        frame = frame.f_back
    if frame is None or not frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR:
        return []
    frames: list[Any] = []
    while frame is not None:
        if frame.f_code.co_flags & inspect.CO_ASYNC_GENERATOR:
            frames.append(frame)
        frame = frame.f_back
    return [it.f_generator for it in frames]
