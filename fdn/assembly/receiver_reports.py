"""Collects a node's reports on its receivers, and connects its senders to its wait-for graph.

`fdn.values.progress` describes a report. A member's flow ends at a service or subscription of this node. A client's
flow ends at this node's gateway, so its report is that of the receivers for which the gateway waits.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Annotated

import msgspec

from fdn.calls.caller import Caller
from fdn.calls.frame_router import by_channel
from fdn.errors import Error
from fdn.events.local_receivers import name_of
from fdn.events.pubsub import Events
from fdn.events.queue import OverflowPolicy
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.holdup_watch import HoldupWatch
from fdn.messages.wait_graph import WaitGraph
from fdn.receiving.source import own_subscription_var
from fdn.runtime.data.data_plane import DataPlane, Origin, Ticket
from fdn.runtime.data.flow_accounts import ReceiverKey
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope
from fdn.values.progress import NO_REPORT, NORMAL, REPORTS, WAITS, Hop, Report, shortest

__all__ = ("ReceiverReports",)

_Name = Annotated[str, msgspec.Meta(max_length=2048)]


class ReceiverReports:
    """The source of one node's reports. Building it attaches it to the given components."""

    def __init__(
        self,
        data: DataPlane,
        caller: Caller,
        dispatcher: Dispatcher,
        events: Events,
        holdups: HoldupWatch,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._flows = data.flows
        self._caller = caller
        self._dispatcher = dispatcher
        self._events = events
        self._holdups = holdups
        self._publisher = publisher = events.publisher
        self._graph = WaitGraph(loop)
        self._graph.own_handlers = self._own_handlers
        self._graph.on_refreshed = self._on_refreshed
        caller.allowances.graph = publisher.allowances.graph = publisher.local.waits.graph = self._graph
        publisher.local.waits.is_stuck = holdups.is_stuck
        data.flows.report_on = self._report_on
        data.flows.waits_for_client = self._waits_for_client
        data.protocols[REPORTS] = by_channel(caller.allowances.on_reports, publisher.allowances.on_reports)
        data.protocols[WAITS] = self._on_client_waits

    async def close(self) -> None:
        """Stop the graph's timer."""
        self._graph.close()

    def _own_handlers(self) -> Sequence[str]:
        """Return the receivers whose handler, or whose iterating task, is the running code."""
        if (service := self._dispatcher.running_service()) is not None:
            return (f"service {service.name}",)
        if pattern := getattr(own_subscription_var.get(), "pattern", ""):
            return (name_of(pattern),)
        task = asyncio.current_task()
        return [name_of(it.pattern) for it in self._events.subscriptions() if it._reader and it._reader() is task]

    def _on_client_waits(self, origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
        with contextlib.suppress(ValueError, RecursionError):
            handler, receiver = msgspec.msgpack.decode(envelope.body, type=tuple[_Name, _Name])
            self._graph.on_client_waits(origin.peer, handler, receiver)

    def _on_refreshed(self, has_changed: bool) -> None:
        self._publisher.local.waits.hold_outsiders(self._events.subscriptions())
        if has_changed:
            self._flows.report_soon()

    def _waits_for_client(self, receiver: ReceiverKey) -> bool:
        if receiver.is_gateway:
            return False
        if receiver.channel is Channel.DATA:
            method = self._dispatcher.method(receiver.name)
            makes_progress = None if method is None else method.service.clients_make_progress
            return makes_progress is not None and makes_progress()
        # Only a client's queue holds a flow without the policy WAIT. It lets go at the first poll without progress.
        full = [it for it in self._events.named(receiver.name) if it._queue.full]
        return bool(full) and all(it.policy is not OverflowPolicy.WAIT for it in full)

    def _report_on(self, receiver: ReceiverKey, level: int) -> Report:
        if receiver.channel is Channel.DATA:
            return self._of_instances(receiver.name) if receiver.is_gateway else self._of_service(receiver.name, level)
        report = self._publisher.local.waits.report
        if not receiver.is_gateway:
            reports = [report(it, level) for it in self._events.named(receiver.name) if it.full or it.pending]
        else:
            reports = [report(it, NORMAL) for it in self._events.named(receiver.name) if it.full]
            reports += self._publisher.allowances.reports_on(receiver.name)
        # An event waits for each of its full subscriptions.
        return _merged(reports, makes_progress=bool(reports) and all(it.makes_progress for it in reports))

    def _of_service(self, target: str, level: int) -> Report:
        if (method := self._dispatcher.method(target)) is None:
            return NO_REPORT
        service = method.service
        if service.clients_make_progress is not None:
            makes_progress = service.clients_make_progress()
        else:  # a running handler counts only where `handler_stuck` can name it
            makes_progress = not (service.system or method.relay or self._holdups.is_stuck(service))
        return Report(makes_progress, self._graph.paths_from(Hop(f"service {service.name}", level)))

    def _of_instances(self, target: str) -> Report:
        try:
            route = self._caller.route(target, None)
        except Error:
            return NO_REPORT
        reports = [self._caller.allowances.report_on(node, route.to) for node in route.nodes]
        return _merged(reports, makes_progress=any(it.makes_progress for it in reports))


def _merged(reports: Sequence[Report], *, makes_progress: bool) -> Report:
    paths = shortest(path for report in reports for path in report.paths)
    return Report(makes_progress, paths, only_runs=any(it.only_runs for it in reports))
