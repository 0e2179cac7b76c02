"""The adapter from asyncio to blocking APIs, which `fdn.sync.Client` and `fdn.sync.Node` share.

It wraps coroutines, async iterators and *handles*, the objects such as locks that nodes and clients return. A `Run`
function decides where a coroutine runs: on a node's event loop, or with `run_at_once` on the calling thread.
"""

from __future__ import annotations  # evaluating annotations would slow the start of a script

import contextlib
import functools
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from types import AsyncGeneratorType, FunctionType
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec, Protocol, TypeAlias, TypeVar, cast, overload

from fdn.client.awaitables import resolved
from fdn.coordination.locks.with_blocks import BlockPlace, OpenBlocks, block_place
from fdn.errors import Error
from fdn.receiving.on_threads import run_at_once
from fdn.scopes.interrupted_reads import InterruptibleGenerator
from fdn.scopes.interruptions import cannot_wait
from fdn.system_requests.api_variants import add_lazily
from fdn.system_requests.handle import Handle
from fdn.system_requests.watch_iterator import WatchIterator

__all__ = (
    "Blocking",
    "Run",
    "add_blocking_forms",
    "at_once",
    "blocking_form",
    "blocking_proxy",
    "call_blocking",
)

T = TypeVar("T")
# calls a coroutine factory, and blocks until the coroutine's result
Run: TypeAlias = Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]
_END: Final = object()

if TYPE_CHECKING:
    _P = ParamSpec("_P")
    _Options = ParamSpec("_Options")

    class _ProxyMethod(Protocol[_Options]):
        @overload
        def __call__(
            self,
            method: Callable[Concatenate[Any, _P], Coroutine[Any, Any, T]],
            /,
            *name: _Options.args,
            **options: _Options.kwargs,
        ) -> Callable[_P, T]: ...
        @overload
        def __call__(
            self,
            method: Callable[Concatenate[Any, _P], AsyncIterator[T]],
            /,
            *name: _Options.args,
            **options: _Options.kwargs,
        ) -> Callable[_P, Iterator[T]]: ...
        @overload
        def __call__(self, protocol: Callable[..., T], /, *name: _Options.args, **options: _Options.kwargs) -> T: ...


def at_once(value: Any) -> Any:
    """Run `value` if it is a coroutine that never suspends, and return the blocking form of the result."""
    return blocking_form(run_at_once, run_at_once(lambda: resolved(value)))


def call_blocking(run: Run, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    """Call and await a function through `run`, and return the blocking form of its result."""

    async def there() -> Any:
        result = await resolved(function(*arguments, **options))
        if isinstance(result, WatchIterator):
            await result.wait_started()
        return result

    return blocking_form(run, run(there))


def blocking_form(run: Run, value: Any) -> Any:
    """Wrap a `Handle` or an async iterator. Return every other value as it is."""
    if isinstance(value, Handle):
        value._note_thread(threading.get_ident())
        return _BlockingList(run, value) if isinstance(value, list) else Blocking(run, value)
    return InterruptibleGenerator(_items(run, value)) if isinstance(value, AsyncIterator) else value


class Blocking:
    """The blocking form of a `Handle`, for any thread. `with`, `for` and `close` replace their async forms."""

    def __init__(self, run: Run, handle: Any) -> None:
        # A handle sets `_NEEDS_LOCK` if only one thread may use it at a time.
        self._run = functools.partial(_run_locked, threading.RLock(), run) if handle._NEEDS_LOCK else run
        self._handle = handle
        self._entered: OpenBlocks[Any] = OpenBlocks()

    def __getattr__(self, name: str) -> Any:
        if name == "close" and not hasattr(self._handle, name):
            name = "aclose"
        found = getattr(self._handle, name)
        # The handle lists the methods that may be called directly, on the caller's thread.
        if name in self._handle._THREAD_SAFE:
            return found
        if name in ("acquire", "try_acquire"):
            return functools.partial(self._acquire, found, None)
        return (
            functools.partial(call_blocking, self._run, found) if callable(found) else blocking_form(self._run, found)
        )

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        return call_blocking(self._run, self._handle, *arguments, **options)

    def __dir__(self) -> list[str]:
        return dir(self._handle)

    def __repr__(self) -> str:
        return f"<blocking {self._handle!r}>"

    def __enter__(self) -> Any:
        # An asyncio lock cannot see this thread's `with` statement, so this wrapper pairs each exit with its hold.
        place = block_place(threading.get_ident())
        if hasattr(self._handle, "acquire"):
            return self._acquire(self._handle.acquire, place)
        # `__getattr__` supplies `__aenter__` and `__aexit__` in their blocking forms, so nothing is awaited.
        entered = self.__aenter__()
        self._entered.add(place, self)
        return entered

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: object) -> None:
        entered = None
        try:
            # `block_place` identifies the `with` block by the caller's frame, so call it only directly from these two
            # methods.
            entered = self._entered.pop(block_place(threading.get_ident())) or self
            entered.__aexit__(kind, error, traceback)
        except BaseException:  # the exception of a signal handler may have come before the release
            entered = entered or self._entered.pop(block_place(threading.get_ident())) or self
            with contextlib.suppress(Error):
                self._run(entered._handle._abandon)
            raise

    def _acquire(
        self, acquire: Callable[..., Any], place: BlockPlace | None, /, *arguments: Any, **options: Any
    ) -> Any:
        """Acquire a hold, for the block at `place` if there is one. After an interrupt, release a granted hold."""
        granted: list[Any] = []

        async def take() -> Any:
            granted.append(await acquire(*arguments, **options))
            return granted[0]

        async def abandon() -> None:
            if granted and isinstance(granted[0], Handle):
                await granted[0]._abandon()

        try:
            hold = blocking_form(self._run, self._run(take))
            if place is not None:
                self._entered.add(place, hold)
            return hold
        except BaseException:
            with contextlib.suppress(Error):
                self._run(abandon)
            raise

    def __iter__(self) -> Iterator[Any]:
        return _items(self._run, aiter(self._handle))


class _BlockingList(list[Any], Blocking):
    """The blocking form of a `Handle` that is a list of handles."""

    def __init__(self, run: Run, handle: Any) -> None:
        super().__init__(blocking_form(run, each) for each in handle)
        Blocking.__init__(self, run, handle)


def add_blocking_forms(
    blocking_class: type,
    source: type,
    call: Callable[..., Any],
    attribute: Callable[[Any], Any] = property,
    *,
    of: str,
    without: tuple[str, ...] = (),
) -> None:
    """Add a blocking form of each public member of `source` that the class `blocking_class` lacks.

    Args:
        blocking_class: The blocking class.
        source: The class with the asyncio forms.
        call: Gets the blocking object, the name, the asyncio function and its arguments. It returns the result.
        attribute: `property`, or `functools.cached_property` for an attribute that a program may assign.
        of: The public name of the asyncio class.
        without: Members that get no blocking form.
    """

    def make(name: str) -> Any:
        member = getattr(source, name)
        function = getattr(member, "fget", None) or getattr(member, "func", member)
        # Unless the blocking class caches the attribute itself, the asyncio object's cache holds it.
        target = member.__get__ if function is not member and attribute is property else function

        def blocking(self: Any, /, *arguments: Any, **options: Any) -> Any:
            return call(self, name, target, *arguments, **options)

        blocking.__code__ = blocking.__code__.replace(co_name=name)  # so that errors and tracebacks name the method
        functools.update_wrapper(blocking, function, assigned=("__name__",), updated=())
        blocking.__doc__ = f"Blocking form of `{of}.{name}`."
        if function is not member:
            return attribute(blocking)
        vars(blocking)["__signature__"] = _signature(function)
        return blocking

    for name in dir(source):
        if not name.startswith("_") and name not in without:
            add_lazily(blocking_class, name, functools.partial(make, name))


def blocking_proxy(method: Callable[Concatenate[Any, Any, _Options], Any]) -> _ProxyMethod[_Options]:
    """Decorate a blocking class's `proxy`, so that it also accepts a single method of a Protocol.

    Type annotations can turn one `async def` method into a blocking one, but cannot do so for a whole Protocol.
    """

    @functools.wraps(method)
    def proxy(self: Any, protocol: Any, *arguments: Any, **options: Any) -> Any:
        if not isinstance(protocol, FunctionType):
            return method(self, protocol, *arguments, **options)
        owner, _, name = protocol.__qualname__.rpartition(".")
        # Build a class that has only this method, make its proxy, and return the proxy's method.
        return getattr(method(self, type(owner.rpartition(".")[2], (), {name: protocol}), *arguments, **options), name)

    return cast("_ProxyMethod[_Options]", proxy)


def _signature(function: Callable[..., Any]) -> Any:
    """Return the signature of a blocking form, which names the options that an overload lists."""
    import inspect
    import typing

    parameters = [*inspect.signature(function).parameters.values()]
    overloads = typing.get_overloads(function)
    has_keywords = any(it.kind is it.KEYWORD_ONLY for it in parameters)
    if overloads and parameters[-1].kind is inspect.Parameter.VAR_KEYWORD and not has_keywords:
        return inspect.signature(overloads[-1])  # the last overload lists the options by name
    is_variadic = any(it.kind is it.VAR_POSITIONAL for it in parameters)
    if (is_variadic or not overloads) and parameters[-1].kind is inspect.Parameter.KEYWORD_ONLY:
        parameters.append(inspect.Parameter("options", inspect.Parameter.VAR_KEYWORD))
    return inspect.Signature(parameters)


def _run_locked(lock: Any, run: Run, make: Callable[[], Any]) -> Any:
    if lock._is_owned():
        raise cannot_wait("a signal handler or finalizer has interrupted this handle on the same thread")
    with lock:
        return run(make)


def _items(run: Run, items: AsyncIterator[Any]) -> Generator[Any]:
    async def read() -> Any:
        return await anext(items, _END)

    item = None
    try:
        while (item := run(read)) is not _END:
            yield blocking_form(run, item)
    finally:
        # A generator that has ended needs no close, and may have ended because its node has stopped.
        has_ended = item is _END and isinstance(items, AsyncGeneratorType | WatchIterator)
        if not has_ended and (close := getattr(items, "aclose", None)) is not None:
            run(close)
