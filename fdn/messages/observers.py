"""Observers: two plain calls at the begin and end of every message, on the sender and on the receiver.

An observer cannot wait or change an outcome, so plain handlers keep running inline. One further function call would
double its cost: the busiest paths therefore call `begin` and `end` directly, and the others use the functions here.
"""

import inspect
import logging
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, cast

from fdn.errors import ConfigError
from fdn.messages.completed_future import CompletedFuture
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.values.exception_reports import log_failure

if TYPE_CHECKING:  # a client's durable consumer imports this module, and needs no link or setting
    from fdn.runtime.data.outlets import Outlet

__all__ = (
    "Activity",
    "Observer",
    "begin",
    "combined",
    "end",
    "observe_instant",
    "observed",
    "observed_eagerly",
    "observed_items",
    "report_fault",
)

T = TypeVar("T")
Activity = Literal["call.out", "call.in", "cast.out", "cast.in", "event.out", "event.in", "item.out", "item.in"]
_log = logging.getLogger(__name__)
_ITEM: Final = int(Kind.ITEM)


class Observer:
    """Sees calls, casts, events and stream items begin and end. Pass instances as `observers=` to `Node` or `App`.

    Both methods run on the node's event loop and must not block. An `Exception` from either is logged, and the message
    continues. Every `begin` is followed by exactly one `end`.

    Each try of a call is reported. A message that a full mailbox refuses, and an iterator's event, end at once.
    A worker encodes its result after `end`, so only the caller's observer sees that fail.
    A client has no observers, but its node reports the messages that it forwards.
    """

    # How often this observer has raised; `report_fault` counts it.
    _faults = 0

    def begin(self, activity: Activity, target: str, envelope: Envelope | None) -> Any:
        """Called in the context of the sender or handler, so `fdn.current_span()` returns that code's span.

        Args:
            activity: `call`, `cast`, `event` or `item`, followed by `.out` on the sender or `.in` on the receiver.
            target: The method or subject.
            envelope: The encoded message; read it only during this call. None before a call, cast or event is sent,
                and for casts that arrive as a batch.

        Returns:
            Any value, such as a start time; `end` receives it as `token`.
        """

    def end(self, token: Any, peer: str, error: BaseException | None) -> None:
        """Called when the answer has arrived, the message has been queued for sending, or the handler has ended.

        Args:
            token: The result of `begin`; None if `begin` raised.
            peer: The id of the other side. Empty for outgoing casts and events, and when no node was chosen.
            error: The failure or cancellation; None on success.
        """


class _CompositeObserver(Observer):
    """A composite observer. Its token is the list of its observers' tokens."""

    def __init__(self, observers: Sequence[Observer]) -> None:
        self._observers = tuple(observers)

    def begin(self, activity: Activity, target: str, envelope: Envelope | None) -> Any:
        return [begin(observer, activity, target, envelope) for observer in self._observers]

    def end(self, token: Any, peer: str, error: BaseException | None) -> None:
        for observer in reversed(self._observers):
            end(observer, token.pop(), peer, error)


def combined(observers: Sequence[Any]) -> Observer | None:
    """Return one observer that calls each of `observers` once, the first outermost; None if there are none.

    Raises:
        ConfigError: An entry is not an `Observer` with plain methods.
    """
    for each in observers:
        if not isinstance(each, Observer) or any(map(inspect.iscoroutinefunction, (each.begin, each.end))):
            raise ConfigError(
                f"observers= holds {each!r}", hint="pass an instance of fdn.Observer whose methods are plain `def`"
            )
    distinct = list({id(each): each for each in observers}.values())
    return _CompositeObserver(distinct) if len(distinct) > 1 else next(iter(distinct), None)


def report_fault(observer: Observer) -> Any:
    """Log the exception being handled, on an observer's 1st, 2nd, 4th, 8th... failure. Returns None, as a token."""
    # Written through `vars`, so that it also works for a frozen subclass.
    faults = vars(observer)["_faults"] = observer._faults + 1
    if faults.bit_count() == 1:
        log_failure(
            _log, cast(Exception, sys.exception()), "observer %s has failed %d time(s)", type(observer).__name__, faults
        )


def begin(observer: Observer, activity: Activity, target: str, envelope: Envelope | None = None) -> Any:
    """Call `observer.begin`, and log what it raises."""
    try:
        return observer.begin(activity, target, envelope)
    except Exception:
        return report_fault(observer)


def end(observer: Observer, token: Any, peer: str, error: BaseException | None) -> None:
    """Call `observer.end`, and log what it raises."""
    try:
        observer.end(token, peer, error)
    except Exception:
        report_fault(observer)


def observe_instant(
    observer: Observer,
    activity: Activity,
    target: str,
    envelope: Envelope | None,
    peer: str,
    error: BaseException | None = None,
) -> None:
    """Report something that takes no time: a stream item, or a refusal."""
    try:
        token = observer.begin(activity, target, envelope)
    except Exception:
        token = report_fault(observer)
    try:
        observer.end(token, peer, error)
    except Exception:
        report_fault(observer)


def observed(
    observer: Observer | None, activity: Activity, send: Callable[..., Awaitable[T]]
) -> Callable[..., Awaitable[T]]:
    """Wrap a coroutine function whose first argument is the target. Returns `send` itself without an observer."""
    if observer is None:
        return send

    async def send_observed(target: str, *arguments: Any) -> T:
        return await _ending(observer, begin(observer, activity, target), "", send(target, *arguments))

    return send_observed


def observed_eagerly(
    observer: Observer | None, activity: Activity, send: Callable[[str, Any], Awaitable[T]]
) -> Callable[[str, Any], Awaitable[T]]:
    """Wrap a function that usually sends at once, without adding a coroutine in that case."""
    if observer is None:
        return send

    def send_observed(target: str, payload: Any) -> Awaitable[T]:
        try:
            token = observer.begin(activity, target, None)
        except Exception:
            token = report_fault(observer)
        try:
            sending = send(target, payload)
        except BaseException as error:
            end(observer, token, "", error)
            raise
        # A `CompletedFuture` means that the message has already been sent.
        if type(sending) is not CompletedFuture:
            return _ending(observer, token, "", sending)
        try:
            observer.end(token, "", None)
        except Exception:
            report_fault(observer)
        return sending

    return send_observed


async def _ending(observer: Observer, token: Any, peer: str, work: Awaitable[T]) -> T:
    """Await `work`, and report its end."""
    try:
        result = await work
    except BaseException as error:
        end(observer, token, peer, error)
        raise
    end(observer, token, peer, None)
    return result


def observed_items(observer: Observer | None, outlet: Outlet, target: str, peer: str) -> Outlet:
    """Wrap the outlet of a stream, so that each item is reported. Returns `outlet` itself without an observer."""
    return outlet if observer is None else _ItemOutlet(observer, outlet, target, peer)


class _ItemOutlet:
    def __init__(self, observer: Observer, outlet: Outlet, target: str, peer: str) -> None:
        self._observer = observer
        self._outlet = outlet
        self._target = target
        self._peer = peer

    def try_send(self, envelope: Envelope) -> bool:
        sent = self._outlet.try_send(envelope)
        if sent and envelope.kind == _ITEM:
            observe_instant(self._observer, "item.out", self._target, envelope, self._peer)
        return sent

    async def wait_capacity(self) -> None:
        await self._outlet.wait_capacity()
