"""A client's waits for a full receiver. The client imports this module when it first has to wait for one.

The node's reports extend the default timeout of a cast or event. A waiting handler names itself to the node, which
finds the cycles. See `fdn.values.progress`.
"""

import math
from collections.abc import Callable, Generator, Sequence
from typing import Final

from fdn.client.client_link import ClientLink
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import Kind, encode
from fdn.client.core import Core
from fdn.client.inbox import Inbox
from fdn.client.pending import Pending
from fdn.client.serving import own_service_var
from fdn.client.signals import Signal, Wait
from fdn.errors import DeadlineExceeded
from fdn.receiving.source import own_subscription_var
from fdn.values.progress import RECHECKS, WAITS, cycle_error, is_exhausted

__all__ = ("FlowWaits",)

_NAMING_INTERVAL_S: Final = 1.0


class FlowWaits:
    """The waits of one client.

    Args:
        sender: Returns an identity of the current task or thread.
    """

    def __init__(self, core: Core, clock: Callable[[], float], sender: Callable[[], object]) -> None:
        self._clock = clock
        self._core = core
        self._sender = sender
        self._named: set[tuple[str, str]] = set()  # the handlers and receivers that were named in this interval
        self._interval_ends_at = 0.0

    def for_allowance(
        self, link: ClientLink, receiver: str, deadline_at: float, progress_timeout_s: float, *, counts_runs: bool
    ) -> Generator[Wait, None, float]:
        """Wait until a receiver may take a message again. Return the deadline for the rest of the sender's wait.

        Args:
            progress_timeout_s: How long the sender waits after the receiver's last progress. 0 fixes the deadline.
            counts_runs: Whether a report with `only_runs` counts as progress.
        """
        allowances = link.allowances
        handlers = self._own_handlers()
        recheck_s = RECHECKS.first_s
        allowances.wait(receiver, wake := (waiter := Signal()).fire)
        try:
            while True:
                now = self._clock()
                cycle = link.reports.of(receiver, now).cycle_of(handlers)
                is_woken = not allowances.is_waiting(receiver, wake) or now >= allowances.expires_at
                if progress_timeout_s and (is_woken or not is_exhausted(cycle)):
                    progress_at = link.reports.progress_at((receiver,), counts_runs=counts_runs)
                    deadline_at = max(deadline_at, progress_at + progress_timeout_s)
                if is_woken:
                    return deadline_at
                self._name(link, handlers, receiver)
                if cycle and link.reports.take_reserve(receiver):
                    allowances.left[receiver] = 1
                    return deadline_at
                if now >= deadline_at:
                    raise cycle_error(cycle) if is_exhausted(cycle) else _too_late(link, receiver)
                yield Wait(waiter, min(deadline_at, allowances.expires_at, now + recheck_s if handlers else math.inf))
                recheck_s = RECHECKS.after(recheck_s)
        finally:
            allowances.stop_waiting(receiver, wake)

    def for_acknowledgement(self, link: ClientLink, event: Pending, progress_timeout_s: float) -> Generator[Wait]:
        """Wait until the node has answered an event, or until the event's deadline, which progress extends."""
        handlers = self._own_handlers()
        while not event.over:
            if progress_timeout_s:
                progress_at = link.reports.progress_at(link.reports.receivers_of(event.target))
                event.deadline_at = max(event.deadline_at, progress_at + progress_timeout_s)
            if (now := self._clock()) >= event.deadline_at:
                return
            self._name(link, handlers, event.target)
            yield Wait(event.signal, min(event.deadline_at, now + _NAMING_INTERVAL_S))

    def _own_handlers(self) -> Sequence[str]:
        """Return the titles of the receivers whose handler, or whose iterating reader, is the running code."""
        if pattern := getattr(own_subscription_var.get(), "pattern", ""):
            return (f"the subscription to {pattern}",)
        if service := own_service_var.get():
            return (service,)
        sender = self._sender()
        inboxes = (it for it in self._core.receivers.all() if isinstance(it, Inbox) and sender is not None)
        return [it.title for it in inboxes if any(each.backlog.reader == hash(sender) for each in it.readers)]

    def _name(self, link: ClientLink, handlers: Sequence[str], receiver: str) -> None:
        """Tell the node that the handlers wait for a receiver."""
        if self._clock() >= self._interval_ends_at:
            self._interval_ends_at = self._clock() + _NAMING_INTERVAL_S
            self._named.clear()
        for handler in handlers if link.ready else ():
            wait = handler, receiver.partition("@")[0] if link.name == "data" else receiver
            if wait not in self._named:
                self._named.add(wait)
                link.send_queue.put(QueuedEnvelope(Kind.CORE, WAITS, 0, encode(wait)))


def _too_late(link: ClientLink, receiver: str) -> DeadlineExceeded:
    return DeadlineExceeded(
        f"{link.endpoint} takes no more messages for {receiver!r}, whose receiver is behind",
        hint="nothing was sent; send fewer, or allow more time. `fdn problems` names a receiver that hangs",
    )
