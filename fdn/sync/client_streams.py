"""The objects that `fdn.sync.Client` returns from `serve`, `stream` and `subscribe`."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from fdn.client import streams
from fdn.client.bodies import Body, Decode, plain
from fdn.client.decoded import Decoded
from fdn.client.inbox import ClientEvent, Inbox
from fdn.client.stream_start import StreamStart
from fdn.receiving.on_threads import OnThreads, run_at_once
from fdn.sync.readers import BlockingStream
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.sync.client import Client

__all__ = ("ClientService", "ClientStream", "ClientSubscription")


class ClientService(streams.BaseService):
    """A service of a client. It serves until `drain` or `withdraw`.

    Attributes:
        name: The name that callers use.
    """

    def __enter__(self) -> "ClientService":
        return self

    def __exit__(self, *exception: object) -> None:
        self.withdraw()

    def withdraw(self) -> None:
        """Stop accepting calls. Repeated calls are harmless.

        Running handlers go on, but their callers get `Unreachable`. The running tasks of a worker finish as usual.
        The casts that the client already has still run.
        """
        self._client._run_soon(self._client._core.receivers.withdraw, self._service)

    def drain(self) -> None:
        """End the service without losing a cast or failing a call. Return when its handlers have finished.

        Callers choose other instances at once. In the service's own handler, this method does not wait.
        """
        run_at_once(lambda: self._client._drain_service(self._service))

    def close(self) -> None:
        """Alias of `withdraw`, for `contextlib.closing`."""
        self.withdraw()

    def wait(self) -> None:
        """Wait until the service is withdrawn, or its client is closed.

        Raises:
            Error: The node ended the service, or the client lost the node and has `reconnect=False`.
        """
        self._client._run_steps(self._client._operations.wait_withdrawn(self._service))


class ClientStream(BlockingStream[Decoded]):
    """A streamed reply to a client. Read it from one thread.

    The first read sends the call. A handler's error follows its last item. Use `with` or `close()` to stop the remote
    generator early.

    Attributes:
        target: The called name.
    """

    def __init__(
        self,
        client: "Client",
        start: StreamStart,
        items: Iterable[Any] | None,
        timeout: Duration | None,
        decode: Callable[[Body], Decoded] = plain,
        target: str = "",
    ) -> None:
        self.target = target
        stream = streams.ClientStream(client, start, items, timeout, decode, target)
        super().__init__(stream, run_at_once, run_at_once)

    def __repr__(self) -> str:
        return repr(self._stream)


class ClientSubscription(streams.BaseSubscription[Decoded], OnThreads[ClientEvent[Decoded]]):
    """Blocking form of `fdn.ClientSubscription`. Iteration ends when any thread calls `close`.

    Attributes:
        pattern: The subject or pattern.
        queue: The consumer group, or empty.
        failed: Events whose payload did not fit, or whose last run has failed.
    """

    def __init__(self, client: "Client", inbox: Inbox, decode: Decode) -> None:
        OnThreads.__init__(self)
        super().__init__(client, inbox, decode)

    def _close(self) -> None:
        self._shut()
        self._unsubscribe()

    def _call(self, function: Callable[..., object], *arguments: object) -> None:
        self._client._run_soon(function, *arguments)

    def _on_consumer_ended(self) -> None:
        self._threads.end()
        super()._on_consumer_ended()
