"""What the cluster agrees on, for programs with threads: the objects of `fdn.Node`, without the `await`s."""

import contextlib
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

if TYPE_CHECKING:
    from fdn.node import Node

__all__ = ("AtOnce", "Blocking", "BlockingAgreement", "blocking_on_client")

T = TypeVar("T")
_END: Final = object()


class Waits(Protocol):
    """Runs a coroutine for whoever blocks."""

    def _do(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T: ...


class AtOnce:
    """For coroutines that never wait, because what they call blocks."""

    def __init__(self, serial: bool = False) -> None:
        self._turn = threading.Lock() if serial else contextlib.nullcontext()

    def _do(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        try:
            with self._turn:
                make().send(None)
        except StopIteration as end:
            result: T = end.value
            return result
        raise AssertionError("it waits")


class Blocking:
    """An object that lives on a node's loop, for any thread: what is awaited there blocks here.

    `with` acquires and gives back, `for` goes through what comes one after the other, and whatever a method returns
    that has to be awaited in turn is wrapped likewise. The object's own documentation holds.
    """

    def __init__(self, node: Waits, thing: Any) -> None:
        self._node = node
        self._thing = thing
        self._held: dict[int, list[Any]] = {}  # by thread

    def __getattr__(self, name: str) -> Any:
        if name == "close" and not hasattr(self._thing, name):
            name = "aclose"
        found = getattr(self._thing, name)
        if not callable(found):
            return found

        def call(*arguments: Any, **options: Any) -> Any:
            async def there() -> Any:
                result = found(*arguments, **options)
                return await result if inspect.isawaitable(result) else result

            return self._wrapped(self._node._do(there))

        return call

    def __repr__(self) -> str:
        return f"<blocking {self._thing!r}>"

    def __enter__(self) -> Any:
        hold = self.acquire() if hasattr(self._thing, "acquire") else self.__aenter__()  # a hold enters itself
        self._held.setdefault(threading.get_ident(), []).append(hold)
        return hold

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: object) -> None:
        hold = self._held[threading.get_ident()].pop()._thing
        self._node._do(lambda: hold.__aexit__(kind, error, traceback))

    def _wrapped(self, result: Any) -> Any:
        if isinstance(result, AsyncIterator):
            return self._items(result)
        module = type(result).__module__
        return (
            Blocking(self._node, result)
            if module.startswith(("fdn.coordination", "fdn.client.claim_service")) and _waits(result)
            else result
        )

    def _items(self, items: AsyncIterator[Any]) -> Iterator[Any]:
        async def read() -> Any:
            return await anext(items, _END)

        try:
            while (item := self._node._do(read)) is not _END:
                yield item
        finally:
            close = getattr(items, "aclose", None)
            if close is not None:
                self._node._do(close)


class _BlockingConfig(Blocking):
    """A `LiveConfig` whose `now` skips the wrapping, and which a worker process can receive."""

    __slots__ = ("_held", "_node", "_thing")

    def __init__(self, node: Waits, thing: Any) -> None:
        super().__init__(node, thing)
        self.__dict__ = vars(thing)  # a forked worker removes `now` from it, and `__getattr__` takes over

    def __reduce__(self) -> Any:
        return self._thing.__reduce__()


class BlockingAgreement:
    """`fdn.verbs.agreement.AgreementVerbs` for a blocking node: the same names, arguments and promises."""

    _node: "Node"

    if TYPE_CHECKING:

        def _do(self, make: Callable[[], Coroutine[Any, Any, T]], timeout: float | None = None) -> T: ...

    @property
    def kv(self) -> Any:
        """Blocking form of `fdn.Node.kv`: `node.kv.put("color", "red")`."""
        return self._agree(lambda: self._node.kv)

    @property
    def streams(self) -> Any:
        """Blocking form of `fdn.Node.streams`: `node.streams.create("orders", ["orders.>"])`."""
        return self._agree(lambda: self._node.streams)

    def lock(self, name: str, **options: Any) -> Any:
        """Blocking form of `fdn.Node.lock`: `with node.lock("nightly-job") as lock`."""
        return self._agree(lambda: self._node.lock(name, **options))

    def rwlock(self, name: str, **options: Any) -> Any:
        """Blocking form of `fdn.Node.rwlock`: `with node.rwlock("catalogue").shared()`."""
        return self._agree(lambda: self._node.rwlock(name, **options))

    def semaphore(self, name: str, permits: int, **options: Any) -> Any:
        """Blocking form of `fdn.Node.semaphore`: `with node.semaphore("api", 3)`."""
        return self._agree(lambda: self._node.semaphore(name, permits, **options))

    def election(self, name: str, **options: Any) -> Any:
        """Blocking form of `fdn.Node.election`: `with node.election("scheduler") as leadership`."""
        return self._agree(lambda: self._node.election(name, **options))

    def barrier(self, name: str, parties: int, **options: Any) -> Any:
        """Blocking form of `fdn.Node.barrier`: `node.barrier("phase", 3).wait()`."""
        return self._agree(lambda: self._node.barrier(name, parties, **options))

    def queue(self, name: str, **options: Any) -> Any:
        """Blocking form of `fdn.Node.queue`: `with node.queue("jobs") as item`."""
        return self._agree(lambda: self._node.queue(name, **options))

    def counter(self, name: str) -> Any:
        """Blocking form of `fdn.Node.counter`: `node.counter("hits").add()`."""
        return self._agree(lambda: self._node.counter(name))

    def sequence(self, name: str, **options: Any) -> Any:
        """Blocking form of `fdn.Node.sequence`: `node.sequence("invoice").next()`."""
        return self._agree(lambda: self._node.sequence(name, **options))

    def latch(self, name: str, count: int) -> Any:
        """Blocking form of `fdn.Node.latch`: `node.latch("ready", 3).wait()`."""
        return self._agree(lambda: self._node.latch(name, count))

    def gate(self, name: str) -> Any:
        """Blocking form of `fdn.Node.gate`: `node.gate("maintenance").wait()`."""
        return self._agree(lambda: self._node.gate(name))

    def once(self, name: str, work: Callable[[], bytes | str], **options: Any) -> bytes:
        """Blocking form of `fdn.Node.once`. `work` is a plain function, and runs on a worker thread."""
        from contextvars import copy_context

        from fdn.transports.offload import offload

        return self._do(lambda: self._node.once(name, lambda: offload(copy_context().run, work), **options))

    def quorum(self, name: str, replicas: Collection[str], **options: Any) -> Any:
        """Blocking form of `fdn.Node.quorum`: `node.quorum("carts", ["n1", "n2", "n3"]).read("4711")`."""
        return self._agree(lambda: self._node.quorum(name, replicas, **options))

    @property
    def eventual(self) -> Any:
        """Blocking form of `fdn.Node.eventual`: `node.eventual.counter("visits").add()`."""
        return self._agree(lambda: self._node.eventual)

    def replay(self, pattern: str = ">", **options: Any) -> Iterator[Any]:
        """Blocking form of `fdn.Node.replay`: `for event in node.replay("orders.>", since="2h")`."""
        from fdn.services.streams.consumers.clients import sleep_blocking
        from fdn.services.streams.consumers.replay import replay

        access = self._agree(lambda: self._node)._stream_access()

        async def ask(*request: Any) -> Any:  # one visit to the loop for each page
            return self._do(lambda: access.ask(*request))

        events = replay(access._replace(ask=ask, sleep=sleep_blocking), pattern, **options)
        return Blocking(AtOnce(), events)._items(events)

    def config(self, section: type, /) -> Any:
        """Blocking form of `fdn.Node.config`: `node.config(Shop).set(timeout_s=3, why="slow database")`."""
        from fdn.verbs.config import SectionHandles

        handles = SectionHandles(lambda kind: _BlockingConfig(self, self._node.config(kind)))
        return vars(self).setdefault("config", handles.__getitem__)(section)

    def _agree(self, make: Callable[[], Any]) -> Blocking:
        async def there() -> Any:
            return make()

        return Blocking(self, self._do(there))


def blocking_on_client(thing: Any, serial: bool) -> Any:
    """Run a blocking client's coroutine, or wrap its async iterator or object. `serial` admits one thread at a time."""
    if isinstance(thing, Coroutine):
        return AtOnce()._do(lambda: thing)
    blocking = Blocking(AtOnce(serial), thing)
    return blocking._items(thing) if isinstance(thing, AsyncIterator) else blocking


def _waits(thing: Any) -> bool:
    """Whether anything of it has to be awaited."""
    return any(inspect.iscoroutinefunction(getattr(type(thing), name)) for name in dir(type(thing)))
