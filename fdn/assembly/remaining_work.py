"""The waits of a node that drains or stops: for its handlers, its clients, and its messages to other members.

`fdn.node` decides when each wait runs, and `fdn.Node.drain` describes the stages.
"""

import asyncio
import functools
import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from fdn.assembly.lazy import Lazy
from fdn.calls.arrivals import Arrivals
from fdn.calls.send_barrier import SendBarrier
from fdn.handlers.draining import DrainReport, DrainStage, Stage, drain
from fdn.runtime.diagnostics.facts import DrainStageEnded
from fdn.scopes.background import TaskSet, cancel

if TYPE_CHECKING:
    from fdn.assembly.client_gateways import ClientGateways
    from fdn.assembly.kernel import Kernel
    from fdn.coordination.job_queue.queue_consumers import QueueConsumers
    from fdn.events.delivery.acked_delivery import AckedDelivery

__all__ = ("RemainingWork",)

_log = logging.getLogger(__name__)
_DRAIN_ANNOUNCE_TIMEOUT_S: Final = 2.0  # the longest wait of a draining node for the members to acknowledge the drain
_FLUSH_POLL_S: Final = 0.005  # between two polls of the send queues during a drain


class RemainingWork:
    """Waits for the work that a node has accepted, and warns of the messages that it leaves behind.

    Args:
        announce: Publishes the node's offers, and returns the members that have not confirmed them in the given time.
        hands_over: Returns whether the node's clients can move to another member.
        busy_readers: Returns the number of blocking subscriptions whose handlers have queued or running events.
    """

    def __init__(
        self,
        kernel: "Kernel",
        *,
        clients: "Lazy[ClientGateways]",
        acked: "Lazy[AckedDelivery]",
        arrivals: Arrivals,
        barrier: SendBarrier,
        announce: Callable[[float | None], Awaitable[tuple[str, ...]]],
        hands_over: Callable[[], bool],
        busy_readers: Callable[[], int],
    ) -> None:
        self._kernel = kernel
        self._dispatcher = kernel.dispatcher
        self._events = kernel.events
        self._links = kernel.data.links
        self._clients = clients
        self._acked = acked
        self._arrivals = arrivals
        self._barrier = barrier
        self._announce = announce
        self._hands_over = hands_over
        self._busy_readers = busy_readers
        self.is_out_of_time = False  # the drain at the program's exit has used up the time of the stop

    async def drain(self, unaware: list[str], consumers: "QueueConsumers | None") -> DrainReport:
        """Run the stages of a drain within the time of `start_clock`.

        Args:
            unaware: The names of the members that must learn of the drain. The first stage updates the list.
            consumers: The node's consumers of job queues, if it has any.
        """
        left_s, tasks = self.start_clock(), TaskSet("fdn-drain")
        tasks.spawn(self._hurry_clients(left_s))
        try:
            stages = self._drain_stages(unaware, consumers, tasks)
            return await drain(stages, left_s, self._kernel.loop, self._on_stage_ended)
        finally:
            cancel(*tasks)

    def start_clock(self) -> Callable[[], float]:
        """Return a function that tells what is left of `drain_timeout_s`. It stands still while clients take turns."""

        def now() -> float:
            clients = self._clients.built
            return self._kernel.loop.time() - (0.0 if clients is None else clients.waves.spent_s())

        ends_at = now() + (0.0 if self.is_out_of_time else self._kernel.settings.drain_timeout_s)
        return lambda: ends_at - now()

    async def wait_for_stop(self, stopping: "asyncio.Task[None]") -> None:
        """Wait for the node's stop. A timer or an at-most-once event that waits here is exempt from the drain."""
        task = asyncio.current_task()
        self._kernel.runner.stop_waiters.add(task)
        exempting = self._kernel.loop.call_soon(self._events.exempt, task)  # the handler is suspended by then
        try:
            await asyncio.shield(stopping)
        finally:
            exempting.cancel()
            self._kernel.runner.stop_waiters.discard(task)

    async def take_last_messages(self) -> None:
        """Make the remaining clients stop sending, and finish the messages that they have sent until then."""
        self._kernel.host.post(self._kernel.control.notify_clients_of_stop)
        if (clients := self._clients.built) is not None and clients.fence.sessions:
            await clients.goodbyes.wait_leaving()
            await clients.drain()
            await self._drain_handlers()
            await self._drain_deliveries()

    async def finish_early_work(self) -> None:
        """After a failed start, make the clients stop sending, and finish the handlers of the accepted messages."""
        if (clients := self._clients.built) is not None and clients.fence.sessions:
            self._kernel.host.post(self._kernel.control.notify_clients_of_stop)
            await clients.goodbyes.wait_leaving()
        if self._dispatcher.unfinished or self._events.handling:
            await self._drain_handlers()

    async def confirm_goodbye(self) -> None:
        """Wait until the clients and the members have confirmed this node's last messages."""
        clients = self._clients.built
        await asyncio.gather(self.flush_sends(), *(() if clients is None else (clients.see_off(),)))

    async def give_up_sends(self, timeout_s: float) -> set[str]:
        """Drop and count the queued messages, and wait for those in the sockets. Return the members that are late."""
        self._links.drop_queued("the node has stopped")
        return {link.peer for link in await self._barrier.confirm_links(timeout_s)}

    def warn_of_unconfirmed(self, peers: set[str], late: set[str]) -> None:
        """Warn of the `late` members, and of `peers` that have fallen silent, and of unacknowledged messages."""
        if (acked := self._acked.built) is not None and (left := acked.unacked):
            _log.warning(
                "node %s stops with %d unacknowledged message(s)",
                self._kernel.identity.name,
                left,
                extra={"left": left},
            )
        for node in sorted(peers | late):
            member = self._kernel.view().members.get(node)
            if member is not None and member.status != "left" and (node in late or not member.reachable):
                _log.warning(
                    "node %s stops, but %s has not confirmed its last messages, so they may be lost",
                    self._kernel.identity.name,
                    member.name,
                    extra={"node": self._kernel.identity.node, "peer": node},
                )

    def _drain_stages(
        self, unaware: list[str], consumers: "QueueConsumers | None", tasks: TaskSet
    ) -> tuple[Stage, ...]:
        """Return the drain stages in order: those of the kernel, each preceded by the parts that drain before it."""
        clients, acked = self._clients, self._acked
        waves: list[asyncio.Task[None]] = []

        async def notify_members() -> None:
            unaware[:] = await self._announce(min(_DRAIN_ANNOUNCE_TIMEOUT_S, self._kernel.settings.drain_timeout_s / 2))
            if clients.built is not None:
                await clients.built.events.subscriptions.send_backlogs()
            if clients.built is None or not self._hands_over() or clients.built.waves.fits_one_wave():
                self._kernel.host.post(self._kernel.control.notify_clients_of_drain)
            else:
                waves.append(tasks.spawn(clients.built.waves.run()))

        async def drain_calls() -> None:
            await self._arrivals.of_all()
            self._events.keep_for_clients()
            if clients.built is not None:
                clients.built.moves.begin_drain()
            await self._dispatcher.drain()

        async def drain_clients() -> None:
            if clients.built is None:
                return
            if waves:
                await asyncio.wait(waves)
            if self._hands_over():
                await clients.built.goodbyes.wait_gone(self._kernel.settings.drain_timeout_s / 2)
                # The members have sent further messages for those clients, which a handler here may share.
                await self._announce(None)
                await self._arrivals.of_all()
            await clients.built.drain()

        kernel_stages = (
            # Each stage has a name, a function that waits for its work, and one that counts the work that is left.
            Stage("members", notify_members, lambda: len(unaware)),
            Stage("calls", drain_calls, lambda: self._dispatcher.unfinished),
            Stage("clients", drain_clients, lambda: 0 if clients.built is None else clients.built.unfinished),
            Stage("events", self._drain_handlers, lambda: self._events.handling + self._busy_readers()),
            Stage("deliveries", self._drain_deliveries, lambda: 0 if acked.built is None else acked.built.unacked),
            Stage("sends", self.flush_sends, self._links.queued),
        )
        parts, stages = self._kernel.parts, []
        for stage in kernel_stages:
            stages += [
                Stage(name, functools.partial(parts.drain, name), functools.partial(parts.unfinished, name))
                for name, declared in parts.declared.items()
                # every report lists the timers
                if declared.drains_before == stage.name and (parts.get(name) or name == "timers")
            ]
            if stage.name == "calls" and consumers is not None:
                stages.append(Stage("jobs", consumers.drain, consumers.unfinished))
            if stage.name == "sends" and self._kernel.blobs.holds_any:
                stages.append(Stage("blobs", self._drain_blobs, self._kernel.blobs.transfers))
            stages.append(stage)
        return tuple(stages)

    async def _hurry_clients(self, left_s: Callable[[], float]) -> None:
        half_s = self._kernel.settings.drain_timeout_s / 2
        while (wait_s := left_s() - half_s) > _FLUSH_POLL_S:
            await self._kernel.caller.sleep(wait_s)
        if self._clients.built is not None:
            self._clients.built.goodbyes.hurry(drains_all=False)

    async def _drain_handlers(self) -> None:
        await self._events.finish_readers()
        # Event handlers and cast handlers may each create work for the other kind.
        await self._events.drain()
        while self._dispatcher.unfinished or self._events.handling or self._busy_readers():
            await self._dispatcher.drain()
            await self._events.drain()
            if self._busy_readers():
                await self._kernel.caller.sleep(_FLUSH_POLL_S)

    async def _drain_deliveries(self) -> None:
        if self._acked.built is not None:
            await self._acked.built.drain()

    async def _drain_blobs(self) -> None:
        while self._kernel.blobs.transfers():
            await self._kernel.caller.sleep(_FLUSH_POLL_S)
        await self._dispatcher.drain()  # the reads of the last chunks

    async def flush_sends(self) -> None:
        """Wait until the send queues are empty, and the members have confirmed their messages."""
        backlogs = self._events.publisher.backlogs
        while self._links.queued() or (backlogs is not None and backlogs.is_awaited):
            await self._kernel.caller.sleep(_FLUSH_POLL_S)
        await self._barrier.confirm_links()
        if (returned := self._kernel.caller.returned).resent or returned.waiting_bytes:
            await returned.drain()
            await self._barrier.confirm_casts()

    def _on_stage_ended(self, stage: DrainStage) -> None:
        self._kernel.publish_fact(
            DrainStageEnded(self._kernel.loop.time(), stage.name, stage.before, stage.left, round(stage.seconds, 6))
        )
        _log.log(
            logging.INFO if stage.before or stage.left else logging.DEBUG,
            "drain of node %s: %s, %d of %d left after %.3f s",
            self._kernel.identity.name,
            stage.name,
            stage.left,
            stage.before,
            stage.seconds,
            extra={"node": self._kernel.identity.node, "stage": stage.name, "left": stage.left},
        )
