"""The oracle that events and casts share: an accepted message is handled once, unless a fault has touched its route.

The route is the sender, the receiver, and the node of each if it is a client. In a seed without faults, the senders
wait for all receivers, and nothing is excused. The classes are those of docs/explanation/delivery.md.
No cut or pause excuses the loss of an acknowledged message, because none lasts for `delivery.member_wait_s`.
Neither does the freeze or the end of a client's node.
"""

import asyncio
import collections
import dataclasses
import math
from collections.abc import Awaitable, Collection
from typing import Any, Final

import fdn
from tools.sim.cluster.workloads._excuses import faults_of
from tools.sim.cluster.workloads._runs import wait_until
from tools.sim.cluster.workloads._traffic import living
from tools.sim.cluster.world import SEVERING, Answer, Process, World

__all__ = ("CLASSES", "Message", "Messages")

CLASSES: Final = ("at_most_once", "at_least_once", "effectively_once")
_SPREAD_S: Final = 1.0  # in which the members learn of a receiver
_TRANSIT_S: Final = 0.5  # in which a message passes healthy links, with their handshakes
_HARMLESS: Final = ("wrong_clock", "slow_disk")
_BAD_LINKS: Final = {*SEVERING, "reset", "client_cut"} - {"pause"}


@dataclasses.dataclass(eq=False, kw_only=True)
class Message:
    """One event or cast.

    Attributes:
        what: The request, for the trace.
        is_shared: Whether one receiver handles the message. Otherwise each receiver does.
        target: The name of the only process that may get the message, or nothing.
        work_s: The time that the handler takes.
        carrier: The node that has accepted the message: the sender, or a client's node.
        receivers: The receivers that the carrier must have known, each with its node.
        runs: The processes in which a handler began.
        finishers: The processes in which a handler returned.
    """

    what: str
    sender: Process
    delivery: str = "at_most_once"
    is_shared: bool = True
    target: str = ""
    work_s: float = 0.0
    sent_at: float = math.inf
    accepted_at: float = math.inf
    carrier: Process | None = None
    receivers: dict[Process, Process] = dataclasses.field(default_factory=dict)
    runs: list[Process] = dataclasses.field(default_factory=list)
    finishers: list[Process] = dataclasses.field(default_factory=list)

    @property
    def is_acknowledged(self) -> bool:
        return self.delivery != "at_most_once"

    def __str__(self) -> str:
        origin = f"{self.sender.id} through {self.carrier and self.carrier.id} at {self.sent_at:.3f}"
        return f"{self.what} of {origin}, {self.work_s} s of work, began in {[it.id for it in self.runs]}"


class Messages:
    """Records the messages to one set of receivers, and checks their delivery."""

    def __init__(self, world: World, feature: str) -> None:
        self._world = world
        self._feature = feature
        self._accepted: list[Message] = []
        self._running: list[Process] = []
        self._ready_at: dict[Process, float] = {}
        self._reached_at: dict[tuple[Process | None, Process], float] = {}  # the first run, by carrier and receiver
        self._met: collections.defaultdict[Process, set[str]] = collections.defaultdict(set)

    def add_receiver(self, process: Process) -> None:
        """Note that a process has subscribed, or serves."""
        self._ready_at[process] = self._world.now

    async def wait_for_receivers(self) -> None:
        """In a seed without faults, wait until every message is owed to all its receivers."""
        world = self._world
        if world.is_faultless:
            await wait_until(world, lambda: all(it.started_at is not None for it in living(world)))
            await asyncio.sleep(2 * _SPREAD_S)

    async def send(
        self, message: Message, request: Awaitable[Any], expected: tuple[type[Exception], ...] = ()
    ) -> Answer[Any]:
        """Await the request that sends a message, and record its route."""
        world = self._world
        message.sent_at = world.now
        answer = await world.ask(message.sender, message.what, request, expected)
        is_right = answer.is_ok or not world.is_faultless
        world.require(is_right, f"{self._feature}: a message was refused without a fault", f"{message}: {answer.error}")
        if answer.is_ok:
            message.accepted_at = world.now
            message.carrier = world.node_of(message.sender)
            message.receivers = self._known_receivers(message, message.carrier)
            self._accepted.append(message)
        return answer

    def _known_receivers(self, message: Message, carrier: Process) -> dict[Process, Process]:
        world = self._world
        nodes = {it: world.node_of(it) for it in self._ready_at if it.is_alive and message.target in ("", it.name)}
        if world.is_faultless:
            return nodes
        # Two healthy nodes cannot meet while their seed is down. But a node that has met another must not forget it.
        met = self._met[carrier]
        if carrier.is_serving and carrier.started_at is not None and isinstance(carrier.api, fdn.Node):
            met.update(it.name for it in carrier.api.reachable())
        ready = [it for it in nodes if it is carrier or self._ready_at[it] + _SPREAD_S <= message.sent_at]
        return {it: nodes[it] for it in ready if nodes[it].name in met}

    async def handle(self, process: Process, message: Message) -> None:
        """Do the work of a handler."""
        if not process.is_alive:
            return
        world = self._world
        if earlier := [it for it in message.runs if message.is_shared or it is process]:
            ends = [message.sender, *(self._candidates(message) if message.is_shared else earlier)]
            route = [*ends, *(node for it in ends for node in world.nodes_used_by(it))]
            is_excused = bool(faults_of(world, route, message.sent_at, world.now))
            world.require(is_excused, f"{self._feature}: a message came twice without a fault", message)
        message.runs.append(process)
        self._reached_at.setdefault((message.carrier, process), world.now)
        self._running.append(process)
        try:
            if message.work_s:
                await asyncio.sleep(message.work_s)
        except asyncio.CancelledError:
            is_excused = not process.is_serving or (process.kind == "client" and self._may_move(process, message))
            world.require(is_excused, f"{self._feature}: the handler of an accepted message was cancelled", message)
            raise
        finally:
            self._running.remove(process)
        if process.is_alive:
            message.finishers.append(process)

    def _outlives_carrier(self, message: Message, holders: Collection[Process]) -> bool:
        """A client repeats a message at its next node, until another process has queued it. That one must not end."""
        others = [it for it in holders if it is not message.carrier and message.sent_at <= (it.ended_at or math.inf)]
        return message.sender.is_serving and all(it.is_serving for it in others)

    def _candidates(self, message: Message) -> list[Process]:
        """Return each process that may have got a shared message. A sender may choose one that has just ended."""
        receivers = [it for it in self._world.processes if it.kind != "client" or it in self._ready_at]
        return [it for it in receivers if message.target in ("", it.name)]

    def _may_move(self, client: Process, message: Message) -> bool:
        world = self._world
        return bool(faults_of(world, [client, *world.nodes_used_by(client)], message.sent_at, world.now))

    def _may_seem_gone(self, client: Process, message: Message) -> bool:
        """Return whether a node may have lost its link to a client, and so have taken the client for dead."""
        world = self._world
        faults = faults_of(world, [client, *world.nodes_used_by(client)], message.sent_at, world.now)
        return any(it.kind in _BAD_LINKS and client.host in (*it.names, *it.peers) for it in faults)

    def unfinished(self) -> str:
        """Return a message that no fault excuses, and whose handler has not returned."""
        if running := [it.id for it in self._running if it.is_alive]:
            return f"handlers run in {running}"
        for message in self._accepted:
            if message.is_shared:
                if not message.finishers and self._is_owed_to_one(message):
                    return f"no receiver has handled {message}"
                continue
            missing = [it for it in message.receivers if it not in message.finishers]
            if owed := [it.id for it in missing if self._is_owed_to(it, message)]:
                return f"{owed} have not handled {message}"
        return ""

    def _is_owed_to(self, receiver: Process, message: Message) -> bool:
        # A message may wait in its receiver's memory behind a long handler.
        return receiver.is_alive and not self._may_be_lost(message, [receiver])

    def _is_owed_to_one(self, message: Message) -> bool:
        carrier = message.carrier
        if self._world.is_faultless:
            return True
        # The carrier can take the message itself.
        if message.is_acknowledged and carrier in message.receivers:
            return carrier.is_alive or self._outlives_carrier(message, self._candidates(message))
        candidates = self._candidates(message)
        if not message.receivers or any(message.sent_at <= (it.ended_at or -math.inf) for it in candidates):
            return False
        may_lose = self._may_seem_gone if message.is_acknowledged else self._may_move
        if any(it.kind == "client" and may_lose(it, message) for it in candidates):
            return False
        return not self._may_be_lost(message, candidates)

    def _may_be_lost(self, message: Message, ends: Collection[Process]) -> bool:
        """Return whether a fault has touched the route from the sender to these receivers and their nodes."""
        world = self._world
        assert message.carrier is not None
        route = [message.carrier, *ends]
        if not message.is_acknowledged:
            route.append(message.sender)
        clients = [it for it in ends if it.kind == "client"]
        route += [node for it in clients for node in world.nodes_used_by(it)]
        faults = faults_of(world, route, message.sent_at, message.accepted_at + _TRANSIT_S)
        if all(it.kind in _HARMLESS for it in faults):
            return False
        is_kept = message.carrier.is_serving or self._outlives_carrier(message, route)
        if not (message.is_acknowledged and is_kept and all(it.is_serving for it in ends)):
            return True
        if any(self._may_seem_gone(it, message) for it in clients):
            return True
        return not all(self._was_known(it, message) for it in ends if it in self._ready_at)

    def _was_known(self, receiver: Process, message: Message) -> bool:
        """Return whether the carrier must have learned of a receiver before the message. A fault may delay that."""
        carrier = message.carrier
        assert carrier is not None
        if self._reached_at.get((carrier, receiver), math.inf) <= message.sent_at:
            return True
        if carrier.started_at is None:
            return False
        since = max(self._ready_at[receiver], carrier.started_at)
        route = [carrier, receiver, *self._world.nodes_used_by(receiver)]
        return since + _SPREAD_S <= message.sent_at and not faults_of(self._world, route, since, since + _SPREAD_S)
