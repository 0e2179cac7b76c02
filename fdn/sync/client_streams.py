"""The handles that a blocking client returns: services, streamed replies and subscriptions."""

import sys
import threading
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Generic

from fdn.client.decoded import Decoded
from fdn.client.inbox import ClientEvent, Inbox
from fdn.client.pending import Pending, ReplyStream
from fdn.client.scopes import handling
from fdn.client.serving import ServedName
from fdn.client.verbs import END, FOREVER, Steps
from fdn.errors import Error
from fdn.sync.reruns import call_with_retries
from fdn.values.durations import Duration, to_seconds

if TYPE_CHECKING:
    from fdn.sync.client import Client

__all__ = ("ClientService", "ClientStream", "ClientSubscription")


class ClientService:
    """A service of a client. It serves until `withdraw`.

    Attributes:
        name: The name that callers use.
    """

    def __init__(self, client: "Client", service: ServedName) -> None:
        self.name = service.name
        self._client = client
        self._service = service

    def __repr__(self) -> str:
        return f"<service {self.name!r} running={self.running}>"

    def __enter__(self) -> "ClientService":
        return self

    def __exit__(self, *exception: object) -> None:
        self.withdraw()

    @property
    def running(self) -> int:
        """The number of running calls."""
        return self._service.running

    def withdraw(self) -> None:
        """Stop accepting calls, and let running calls finish. Repeated calls are harmless."""
        self._client._now(self._client._core.withdraw, self._service)

    def close(self) -> None:
        """Alias of `withdraw`, for `contextlib.closing`."""
        self.withdraw()

    def wait(self) -> None:
        """Wait until the service is withdrawn.

        Raises:
            Error: The node ended the service, or the client lost the node and has `reconnect=False`.
        """
        self._client._do(self._client._verbs.ended(self._service))


class ClientStream(Generic[Decoded]):
    """A streamed reply to a client. Read it from one thread.

    The first read sends the call. A handler's error follows its last item. Use `with` or `close()` to stop the remote
    generator early.

    Attributes:
        target: The called name.
    """

    def __init__(
        self,
        client: "Client",
        opening: Steps[Pending],
        items: Iterable[Any] | None,
        timeout: Duration | None,
        convert: Callable[[Any], Decoded] | None = None,
        target: str = "",
    ) -> None:
        self.target = target
        self._client = client
        self._convert = convert
        self._opening: Steps[Pending] | None = opening
        self._items = items
        self._timeout = timeout
        self._stream: ReplyStream | None = None
        self._closed = False

    def __repr__(self) -> str:
        return f"<stream {self.target!r}{' closed' * self._closed}>"

    def __enter__(self) -> "ClientStream[Decoded]":
        self._begin()
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __iter__(self) -> "ClientStream[Decoded]":
        return self

    def __next__(self) -> Decoded:
        stream = self._stream or self._begin()
        if self._closed or stream is None:
            raise StopIteration
        try:
            item: Decoded = self._client._do(self._client._verbs.next_item(stream, self._timeout))
            if self._convert is not None and item is not END:
                return self._convert(item)
        except BaseException:
            self.close()
            raise
        if item is END:
            self.close()
            raise StopIteration
        return item

    def __del__(self) -> None:
        if not self._closed and self._stream is not None:
            self._client._abandon(self._stream)

    def close(self) -> None:
        """Close the stream, and stop its handler. Repeated calls are harmless."""
        if not self._closed:
            self._closed = True
            if self._stream is not None:
                self._client._now(self._client._verbs.forget, self._stream)

    def _begin(self) -> ReplyStream | None:
        if self._opening is not None and not self._closed:
            opening, self._opening = self._opening, None
            stream = self._client._do(opening)
            assert isinstance(stream, ReplyStream)
            self._stream = stream
            if self._items is not None:
                feed = threading.Thread(
                    target=self._client._feed_aside, args=(stream, self._items), name="fdn-client-items", daemon=True
                )
                feed.start()
        return self._stream


class ClientSubscription(Generic[Decoded]):
    """A client's subscription. Iteration waits for each event, and ends when any thread calls `close`.

    Attributes:
        pattern: The subject or pattern.
        queue: The consumer group, or empty.
    """

    def __init__(
        self,
        client: "Client",
        inbox: Inbox,
        handler: Callable[[ClientEvent], Any] | None,
        retries: int = 0,
        convert: Callable[[Any], Any] | None = None,
    ) -> None:
        self.pattern = inbox.pattern
        self.queue = inbox.queue
        self._client = client
        self._convert = convert
        self._inbox = inbox
        self._retries = retries
        self._reported: object = None  # stands for the last event that a new loop has found unhandled
        self._reader = 0  # the id of the thread that has read last
        if handler is not None:
            name = f"fdn-client-{self.pattern}"
            threading.Thread(target=self._handle_all, args=(handler,), name=name, daemon=True).start()

    def __repr__(self) -> str:
        return f"<subscription {self.pattern!r} queue={self.queue!r} pending={len(self._inbox)}>"

    def __enter__(self) -> "ClientSubscription[Decoded]":
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None and self._reader == threading.get_ident():
            self.mark_handled()
        self.close()

    def __iter__(self) -> "ClientSubscription[Decoded]":
        if self._inbox.unreported:
            from fdn.messages.loop_check import report_new_loop

            is_repeated = self._reported == self._inbox.unreported
            self._reported = self._inbox.unreported
            report_new_loop(self._client._warnings, self.pattern, is_repeated=is_repeated)
        return self

    def __next__(self) -> ClientEvent[Decoded]:
        event = self._next(FOREVER)
        if event is None:
            raise StopIteration
        return event

    @property
    def unaware(self) -> tuple[str, ...]:
        """The names of the members that had not confirmed the subscription when `subscribe` returned."""
        return self._inbox.unaware

    def next(self, timeout: Duration) -> ClientEvent[Decoded] | None:
        """Return the next event, or None after `timeout`.

        Raises:
            Error: The node ended the subscription, or the client lost the node and has `reconnect=False`.
        """
        timeout = to_seconds("timeout", timeout, required=True)
        return self._next(time.monotonic() + timeout)

    def close(self) -> None:
        """End the subscription. This thread's last event counts as handled, unless an exception is under way."""
        if sys.exception() is None and self._reader == threading.get_ident():
            self.mark_handled()
        self._client._now(self._client._core.unsubscribe, self._inbox)

    def mark_handled(self) -> None:
        """Report the last event as handled without requesting the next one."""
        self._client._now(self._client._core.report_handled, self._inbox)

    def _next(self, until: float) -> ClientEvent | None:
        self._reader = threading.get_ident()
        if self._inbox.unreported:
            self.mark_handled()
        if self._convert is not None:
            return self._client._do(self._client._verbs.next_typed(self._inbox, until, self._convert))
        found = self._client._do(self._client._verbs.next_event(self._inbox, until))
        return found if isinstance(found, ClientEvent) else None

    def _handle_all(self, handler: Callable[[ClientEvent], Any]) -> None:
        import logging

        from fdn.failures import log_failure

        log = logging.getLogger(__name__)
        try:
            for event in self:
                try:
                    with handling(event._traced):
                        call_with_retries(handler, event, self._retries, ClientEvent._retried)
                except BaseException as error:  # `sys.exit()` would end this thread, and the subscription with it
                    log_failure(log, error, "the handler of %s failed", self.pattern)
        except Error as error:
            log.error("the subscription to %s has ended: %s", self.pattern, error)
