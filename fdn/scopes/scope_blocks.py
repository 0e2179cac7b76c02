"""`ScopeBlock`: sets the scope for a `with` block.

A generator runs in the context of its reader. A block around its `yield` would therefore apply to the reader and to
other generators, and miss its own code if the next read has another context. Such a block is refused, unless the reader
is fdn, which gives the generator a context of its own, or `contextlib`, whose user wants the block.

A block normally restores the context variable with a token. That fails in a generator whose block ends in another
context than it began in, or out of order. The block then *revokes* its scope instead. It overwrites the scope's fields
with the outer values, so that every context that still holds the scope stops propagating it.

A block is *open* from `__enter__` on. It then ends either *closed*, by its tokens, or *revoked*.

Revocation cascades. Suppose that block B lies inside block A, and is revoked first. A context may still hold B's scope,
which now has A's values. So A remembers that scope in `_revoked_within`, and overwrites it too if A is revoked.
"""

import asyncio
import contextlib
import contextvars
import functools
import inspect
import itertools
import sys
import types
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import ConfigError

__all__ = ("Block", "ScopeBlock", "note_stream_decorators")

_GENERATORS: Final = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
# A handler's generator may run on a pool's thread. A fixture of pytest wants its block to apply to the test.
_OWN_READERS: Final = ("fdn.", "concurrent.futures.thread", "_pytest.fixtures")
_AWAITING: Final = ("YIELD_VALUE", "RESUME", "JUMP_BACKWARD_NO_INTERRUPT", "END_SEND")  # the rest of `__aenter__`
_ENTRIES: Final = (  # the functions by which `contextlib` enters a context manager for its caller
    contextlib._GeneratorContextManager.__enter__.__code__,
    contextlib._AsyncGeneratorContextManager.__aenter__.__code__,
    contextlib.ExitStack.enter_context.__code__,
    contextlib.AsyncExitStack.enter_async_context.__code__,
)
_CONTEXTLIB: Final = vars(contextlib)
_BLOCK: Final = "a block of fdn.headers, fdn.deadline or fdn.trace"
_innermost: contextvars.ContextVar["ScopeBlock | None"] = contextvars.ContextVar("fdn_block", default=None)
_stream_decorators: Final[weakref.WeakSet[types.CodeType]] = weakref.WeakSet()


def note_stream_decorators(handler: Callable[..., Any]) -> None:
    """Record the generators that wrap a served handler. They pass its items on to fdn, so it may yield in a block."""

    def note(wrapper: Any) -> bool:
        if isinstance(code := getattr(wrapper, "__code__", None), types.CodeType) and code.co_flags & _GENERATORS:
            _stream_decorators.add(code)
        return False

    inspect.unwrap(handler.func if isinstance(handler, functools.partial) else handler, stop=note)


class ScopeBlock:
    """A context manager that sets `variable` to `inner`. `outer` holds the values that apply outside the block."""

    __slots__ = ("_inner", "_is_open", "_is_revoked", "_outer", "_parent", "_revoked_within", "_tokens", "_variable")

    def __init__(self, variable: contextvars.ContextVar[Any], outer: msgspec.Struct, inner: msgspec.Struct) -> None:
        self._variable = variable
        self._outer = outer
        self._inner = inner

    def __enter__(self) -> Any:
        self._open(sys._getframe(1))

    def _open(self, frame: types.FrameType) -> None:
        if frame.f_code.co_flags & _GENERATORS or frame.f_globals is _CONTEXTLIB:
            _refuse_around_yield(frame)
        parent = _innermost.get()
        while parent is not None and not parent._is_open:
            parent = parent._parent
        self._parent: ScopeBlock | None = parent
        # The scopes of the nested block that was revoked last; they hold the values of `inner`. Earlier ones are not
        # kept, so a loop of revoked blocks needs constant memory.
        self._revoked_within: Sequence[msgspec.Struct] = ()
        self._is_open: bool = True
        self._is_revoked: bool = False
        self._tokens = self._variable.set(self._inner), _innermost.set(self)

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        block = _innermost.get()
        while block is not None and block is not self:
            block = block._parent
        if block is self and self._is_open:
            try:
                self._variable.reset(self._tokens[0])
            except ValueError:  # this context is a copy of the one that began the block
                pass
            else:
                _innermost.reset(self._tokens[1])
                self._is_open = False
                return
        # On a loop, another task may end a context manager whose block has applied to the code that entered it.
        is_lost = block is None and self._is_open and kind is None and asyncio._get_running_loop() is None
        self._revoke()
        if is_lost and self._began_elsewhere():
            raise ConfigError(
                f"{_BLOCK} has not applied after its yield, because each step ran in a copy of the context",
                hint="write a FastAPI dependency as `async def`, or move the yield out of the block",
            )

    def _began_elsewhere(self) -> bool:
        """Return whether the block began in another context than the current one."""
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
        self._is_open = False
        self._is_revoked = True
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


class Block[T](ScopeBlock, contextlib.ContextDecorator):
    """The result of `fdn.trace`, `fdn.headers` and `fdn.deadline`: a context manager that also works as a decorator.

    Args:
        begin: Takes `arguments` when the block is entered. Returns the outer scope, the inner scope, and the value for
            `as`.
    """

    __slots__ = ("_arguments", "_begin")

    def __init__(
        self, variable: contextvars.ContextVar[Any], begin: Callable[..., tuple[Any, Any, T]], *arguments: Any
    ) -> None:
        self._variable = variable
        self._begin = begin
        self._arguments: tuple[Any, ...] | None = arguments  # None once the block is entered

    def __enter__(self) -> T:
        if self._arguments is None:
            raise RuntimeError(f"{_BLOCK} can be entered only once")
        self._outer, self._inner, value = self._begin(*self._arguments)
        self._open(sys._getframe(1))
        self._arguments = None
        return value

    def _recreate_cm(self) -> "Block[T]":
        return Block(self._variable, self._begin, *self._arguments or ())


def _refuse_around_yield(frame: types.FrameType) -> None:
    """Raise if the `with` statement that `frame` serves encloses a `yield` to a foreign reader."""
    # Skip the context managers of `contextlib`, with their generators.
    while (caller := frame.f_back) is not None and (
        frame.f_code in _ENTRIES or (frame.f_code.co_flags & _GENERATORS and caller.f_code in _ENTRIES)
    ):
        frame = caller
    if caller is None or not frame.f_code.co_flags & _GENERATORS or caller.f_globals is _CONTEXTLIB:
        return
    while caller.f_code in _stream_decorators and caller.f_back is not None and not _is_own_reader(caller):
        caller = caller.f_back
    if not _is_own_reader(caller) and _has_yield(frame.f_code, frame.f_lasti):
        raise ConfigError(
            f"{_BLOCK} encloses a yield of {frame.f_code.co_qualname}, so it would apply to the generator's reader",
            hint="move the yield out of the block, or open the block around the loop that reads the generator",
        )


def _is_own_reader(frame: types.FrameType) -> bool:
    return bool(frame.f_globals.get("__name__", "").startswith(_OWN_READERS))


@functools.lru_cache(256)
def _has_yield(code: types.CodeType, entered_at: int) -> bool:
    """Return whether the body of the `with` statement that is entered at an instruction has a `yield`."""
    import dis

    bytecode = dis.Bytecode(code)
    entries: list[Any] = bytecode.exception_entries  # type: ignore[attr-defined]

    def handlers(offset: int) -> Iterator[int]:
        """Yield the exception handlers that protect an instruction, the innermost first."""
        while entry := next((it for it in entries if it.start <= offset < it.end), None):
            yield (offset := entry.target)

    # The statement stores or discards the value of `__enter__` in the first instruction that its handler protects.
    body = next((it for it in bytecode if it.offset > entered_at and it.opname not in _AWAITING), None)
    exits = {it.offset for it, following in itertools.pairwise(bytecode) if following.opname == "WITH_EXCEPT_START"}
    own = next((it for it in handlers(body.offset) if it in exits), None) if body else None
    # An `await` is a YIELD_VALUE with an argument. So is a `yield from`, which no async generator has.
    is_async = code.co_flags & inspect.CO_ASYNC_GENERATOR
    yields = (it for it in bytecode if it.opname == "YIELD_VALUE" and not (is_async and it.arg))
    return own is not None and any(own in handlers(it.offset) for it in yields)
