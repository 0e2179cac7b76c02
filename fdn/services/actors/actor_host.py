"""The host of one actor class on one node: routes each call to the actor's holder, and owns local activations.

The *holder* is the node that has the actor in memory. A node that should run an actor *claims* it at the leader of the
actor's partition. The leader grants the actor, or redirects to its holder. Actors without saved state need no leader:
the claimant probes every other node that has the class.

A call is forwarded at most one hop at a time. The second node runs it or returns a redirect, so only the first node
retries, and no forwarding loop can arise.
"""

import asyncio
import contextlib
import itertools
import logging
import random
import sys
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final, Protocol

import msgspec

from fdn.errors import (
    BadRequest,
    DeadlineExceeded,
    Error,
    NotFound,
    Overloaded,
    Unreachable,
    VersionMismatch,
    is_outage,
    may_have_run,
)
from fdn.messages.message_metrics import WorkMeters
from fdn.runner.function_runner import Runner
from fdn.scopes.background import cancel, start_task
from fdn.scopes.context import Context
from fdn.services.actors.activation import Activation
from fdn.services.actors.actor_instance import ActorInstance, IsolatedInstance
from fdn.services.actors.actor_placement import ActorNode, home_near_leader, home_of, overloaded
from fdn.services.actors.api import CallIds
from fdn.services.actors.commit_batcher import CommitBatcher
from fdn.services.actors.declaration import ActorClass
from fdn.services.actors.duplicates import DuplicateRepair
from fdn.services.actors.eviction import ActorLimits
from fdn.services.actors.messages import (
    ActorCall,
    ActorGrant,
    ActorRecord,
    ActorRedirect,
    CallOutcome,
    ClaimActor,
    TaskKey,
    from_actor,
    is_lost,
    pack,
    valid_key,
)
from fdn.services.actors.requests import ControlActor, ProbeActors
from fdn.services.actors.settings import ActorSettings
from fdn.services.partitions.tenant import partition_of
from fdn.system_requests.retry import with_retries
from fdn.system_requests.typed import A, Request
from fdn.values.backoff import Backoff

__all__ = ("ActorHost", "ActorPeers")

_log = logging.getLogger(__name__)
_HOLDERS_MAX: Final = 100_000  # cached holders of actors on other nodes
_BACKOFF: Final = Backoff(0.008, 0.1)
_MOVING_MAX: Final = 256  # actors that a draining node moves at once
_RESTART_S: Final = 30.0  # how long calls wait for the return of the last node with their actor's version
_STUCK_S: Final = 3.0  # a drain stops waiting after this time without a finished move
_decode_claim = msgspec.msgpack.Decoder(ActorGrant | ActorRedirect).decode
_Reply = CallOutcome | ActorRedirect


class ActorPeers(Protocol):
    """A host's interface to its node and the cluster. `ActorsPart` implements it, and so does the simulation.

    Attributes:
        node: This node's id.
        busy: The last measured load of each node, by id.
        limits: The memory limits that the node's actor classes share.
    """

    node: str
    name: str
    rng: random.Random
    busy: Mapping[str, float]
    injected: Mapping[type, object]
    runner: Runner
    limits: ActorLimits
    meters: WorkMeters

    def wall(self) -> float:
        """Return the seconds since 1970."""

    def may_note(self) -> bool:
        """Return whether every node reads type notes."""

    def active(self) -> int:
        """Return the number of actors of all classes in this node's memory."""

    def on_activation(self) -> None:
        """Note that an actor has come into memory."""

    def nodes(self, declared: ActorClass) -> Mapping[str, ActorNode]:
        """Return the living nodes that have the class, by id."""

    def leaders(self) -> Sequence[str]:
        """Return the node id of each partition's leader, or nothing while the partitions are unknown."""

    async def request_leader(self, actor: str, request: bytes) -> bytes:
        """Send a request to the leader of an actor's partition, and return the reply."""

    async def live_tasks(self, tasks: Collection[TaskKey]) -> set[TaskKey]:
        """Return the tasks that may run again, and those that cannot be looked up."""

    async def forward(self, node: str, target: str, call: ActorCall) -> _Reply:
        """Call `CLASS.METHOD` on a node."""

    async def request_node(self, node: str, request: Request[A]) -> A:
        """Send a request to a node."""


class ActorHost:
    """The router and the activations of one class.

    Attributes:
        active: The activations by key.
        warm: The activations with an open call or a measurable load. The balancer measures only these.
        incidents: For each kind of refusal: the last actor, the detail and the loop time.
    """

    def __init__(self, declared: ActorClass, settings: ActorSettings, peers: ActorPeers) -> None:
        self.declared, self.settings, self.peers, self.loop = declared, settings, peers, asyncio.get_running_loop()
        self.active: dict[str, Activation] = {}
        self.warm: dict[Activation, None] = {}
        self.incidents: dict[str, tuple[str, str, float]] = {}
        self.is_draining = False
        self._is_closed = False
        # By key: the id of the other node that was last known to hold the actor.
        self._holders: dict[str, str] = {}
        self._versions: set[int] = set()  # the versions of the class on the living nodes
        self._version_left_at: dict[int, float] = {}  # the loop time at which a version's last node has left
        self._ids = CallIds()
        self.duplicates = DuplicateRepair(self)
        self.commits = CommitBatcher(peers.request_leader, self._request_with_retry)

    # -- routing

    async def call(self, method: str, call: ActorCall, context: Context) -> _Reply:
        """Run a call on the actor's holder. Only a forwarded call can return a redirect."""
        key, declared = valid_key(call.key), self.declared.methods[method]
        arguments = declared.name_arguments(call.args, call.kwargs, call.parameters)
        if call.id and not (len(call.id) <= 128 and call.id.isprintable()):
            raise BadRequest(f"id={call.id[:140]!r}", hint="expected printable text of up to 128 characters")

        async def run_on(node: str) -> _Reply:
            if node == self.peers.node:
                return await self._activation(key).call(method, arguments, call, context)
            return await self.peers.forward(node, declared.target, msgspec.structs.replace(call, hop=2))

        # `hop` 2 marks a call that another node has forwarded.
        if call.hop == 2:
            return await run_on(self.peers.node)
        # A call that did not come through a handle has no id for deduplication yet.
        if needs_id := not (call.number or call.handle):
            self._ids.assign(call)
        try:
            if (held := self.active.get(key)) is not None:  # hot path: the caller has cached this node as the holder
                reply = await held.call(method, arguments, call, context)
                if isinstance(reply, CallOutcome):
                    return reply
            return await self._route(key, run_on, context.deadline_at, call)
        except Overloaded as error:
            if call.is_repeated:
                # `has_copies` tells the caller that an earlier attempt may still run, so that it retries.
                may_have_run(error).facts["has_copies"] = True
            raise
        finally:
            if needs_id:
                self._ids.release(call)

    async def direct(self, request: ControlActor, timeout_s: float) -> _Reply:
        """Start, move, stop or delete an actor on its holder, or run its alarms there."""
        key = valid_key(request.key)

        async def run_on(node: str) -> _Reply:
            if node == self.peers.node:
                # The act "ring" runs the actor's due alarms.
                is_alarm = request.act == "ring"
                with self.peers.limits.alarm_slot(self.declared.name) if is_alarm else contextlib.nullcontext():
                    return await self._act(key, request)
            return await self.peers.request_node(node, msgspec.structs.replace(request, is_forwarded=True))

        if request.is_forwarded:
            return await run_on(self.peers.node)
        return await self._route(key, run_on, self.loop.time() + timeout_s)

    async def _route(
        self, key: str, run_on: Callable[[str], Awaitable[_Reply]], deadline_at: float, call: ActorCall | None = None
    ) -> CallOutcome:
        """Run `run_on` on the actor's presumed holder, and follow redirects with backoff until the deadline."""
        holder, version, reason = self._holders.get(key, ""), 0, ""
        for attempt in itertools.count():
            if version > self.declared.version and not holder:
                await self._await_version(version, deadline_at)
            is_placed = not holder
            node = self.peers.node if key in self.active else holder or self.place(key, version)
            known = self.peers.nodes(self.declared).get(node)
            reply: _Reply = ActorRedirect()
            try:
                if node == self.peers.node or (known is not None and not known.is_suspect):
                    reply = await run_on(node)
                else:
                    reason = f"its holder {node} does not answer"
            except Error as error:
                if node == self.peers.node or not is_lost(error):
                    raise
                reason = error.message
                if call is not None:
                    # After `NotFound`, this attempt has not run. After any other loss, it may have.
                    call.is_repeated |= not isinstance(error, NotFound)
                    # In a rollout, the chosen node may lack the method. This node has it, so it claims the actor.
                    if is_placed and "unserved" in error.facts and self._may_start_here(version):
                        reply = ActorRedirect(self.peers.node)
            self._cache_holder(key, holder := reply.holder)
            if isinstance(reply, CallOutcome):
                return reply
            version = max(version, reply.version)
            # The first two redirects are followed at once.
            backoff_s = 0.0 if attempt < 2 else _BACKOFF.delay_s(attempt - 1)
            if self._is_closed:
                raise Unreachable("this node is stopping", hint="call another node", maybe_carried_out=True)
            if self.loop.time() + 2 * backoff_s >= deadline_at:
                break
            await asyncio.sleep(backoff_s)
        message = f"actor {self.declared.name}/{key} was not reached in time: {reason or 'it keeps moving'}"
        raise DeadlineExceeded(message, hint="see `fdn members`")

    def note_versions(self) -> None:
        """Note which versions of the class the living nodes have, and when a version has left."""
        versions = {it.version for it in self.peers.nodes(self.declared).values()}
        self._version_left_at |= dict.fromkeys(self._versions - versions, self.loop.time())
        self._versions = versions

    async def _await_version(self, version: int, deadline_at: float) -> None:
        """Wait while the only nodes with a version may be restarting. Leave time to raise `VersionMismatch`."""
        ends_at = deadline_at - (deadline_at - self.loop.time()) / 10
        while not (self.eligible(version) or self._is_closed or self.is_draining):
            self.note_versions()
            now = self.loop.time()
            is_restarting = any(it >= version for it in self._versions) or any(
                it >= version and now < at + _RESTART_S for it, at in self._version_left_at.items()
            )
            if not is_restarting or now >= ends_at:
                return
            await asyncio.sleep(min(_BACKOFF.max_s, ends_at - now + 0.001))

    def _may_start_here(self, version: int) -> bool:
        """Return whether an actor may start on this node instead of the node that `place` has chosen."""
        return self.declared.together is None and any(it.node == self.peers.node for it in self.eligible(version))

    def _cache_holder(self, key: str, holder: str) -> None:
        self._holders.pop(key, None)
        if holder and holder != self.peers.node:
            if len(self._holders) >= _HOLDERS_MAX:
                self._holders.clear()
            self._holders[key] = sys.intern(holder)

    # -- placement

    def eligible(self, version: int = 0, *, without: str = "") -> list[ActorNode]:
        """Return the nodes that take new actors, and that meet the most preferences of the class's `match`.

        Args:
            version: The lowest acceptable version of the class.
            without: The id of a node to exclude. A draining node excludes itself instead.
        """
        without = self.peers.node if self.is_draining else without
        # A `score` is the number of preferences that a node meets, or -1 if it must get no actor.
        nodes = self.peers.nodes(self.declared).values()
        fit = [
            it for it in nodes if it.score >= 0 and it.version >= version and it.node != without and not it.is_suspect
        ]
        fit = [it for it in fit if not it.is_undiallable] or fit
        best = max((it.score for it in fit), default=0)
        return [it for it in fit if it.score == best]

    def place(self, key: str, version: int = 0, *, without: str = "") -> str:
        """Return the id of the node on which an actor should start.

        Raises:
            VersionMismatch: No node has the version that wrote the actor's state.
            NotFound: No node fits the class's `match`.
        """
        declared = self.declared
        if nodes := self.eligible(version, without=without):
            if declared.together is not None:
                return home_of(str(declared.together(key)), nodes)
            skipped = overloaded(nodes, self.peers.busy) if self.peers.busy else ()
            actor, nodes = f"{declared.name}/{key}", [it for it in nodes if it.node not in skipped] or nodes
            if declared.is_saved and (leaders := self.peers.leaders()):
                return home_near_leader(actor, nodes, leaders, partition_of(actor))
            return home_of(actor, nodes)
        if version > declared.version:
            message = f"the state of actor {declared.name}/{key} has version {version}, which no ready node has"
            self.record_incident("state_unreadable", f"{declared.name}/{key}", message)
            raise VersionMismatch(message, hint=f"start a node whose class has version={version} or higher")
        drains_alone = any(it.is_last_resort for it in self.peers.nodes(declared).values())
        if without or (declared.match is not None and not drains_alone):
            wanted = f" and fits match={declared.match.text!r}" if declared.match else ""
            message = f"no {'other ' * bool(without)}ready node has the actor {declared.name}{wanted}"
            raise from_actor(NotFound(message, hint="`fdn members` shows each node's state and tags"))
        return self.peers.node  # this node is the last one and drains, or is not ready yet

    async def hand_over(
        self, activation: Activation, successor: str, *, pins: bool = False, request_id: str = ""
    ) -> None:
        """Move an actor, and start it on the successor. An actor that fails to start there starts at its next call."""
        activation.leave(successor, pins=pins, request_id=request_id)
        await asyncio.wait([activation.task])
        if successor:
            start = ControlActor(self.declared.name, activation.key, "start", load=activation.load, is_forwarded=True)
            with contextlib.suppress(Error):
                await self.peers.request_node(successor, start)

    async def drain(self) -> None:
        """Move every saved actor to another node. Unsaved actors end after their running call."""
        self.is_draining = True
        # All movers share this iterator, so each actor is taken by one of them.
        remaining = iter([*self.active.values()])

        async def move() -> None:
            for each in remaining:
                version = each.record.version if each.record else 0
                can_move = self.declared.is_saved and self.eligible(version)
                if can_move or self.eligible():
                    await self.hand_over(each, self.place(each.key, version) if can_move else "")

        movers = {start_task(move()) for _ in range(min(_MOVING_MAX, len(self.active)))}
        try:
            while movers:
                before = len(self.active)
                _, movers = await asyncio.wait(movers, timeout=_STUCK_S)
                if len(self.active) >= before and not any(each.running for each in self.active.values()):
                    break  # the partitions have no majority, as when the whole cluster stops
        finally:
            for mover in movers:
                mover.cancel()

    async def close(self) -> None:
        """End all activations without a release."""
        self._is_closed = True
        self.commits.close()
        if tasks := [each.task for each in self.active.values()]:
            cancel(*tasks)
            await asyncio.wait(tasks)
        await self.duplicates.close()

    async def _act(self, key: str, request: ControlActor) -> _Reply:
        """Carry out a `ControlActor` request on this node, or return a redirect if another node holds the actor."""
        if request.act == "start" and (former := self.active.get(key)) and former.record and not former.open_calls:
            await former.confirm()  # ends the activation if it is a stale one from an earlier grant
        activation, holder = self._activation(key), self.peers.node
        if (redirect := await activation.started()) is not None:
            return redirect
        if activation.is_leaving:
            await asyncio.wait([activation.task])
            return ActorRedirect()
        assert activation.record is not None
        if request.act == "ring":
            return await activation.run_alarms() or CallOutcome(holder, b"")
        # `order` is the request's id, by which a retry is recognised.
        is_repeated = activation.has_applied(request.order)
        # The branches are: start, or a move that was already applied; stop or delete; a move to another node; a move to
        # this node, which only pins the actor.
        if request.act == "start" or (request.act == "move" and is_repeated):
            activation.load = max(activation.load, request.load)
            self.warm[activation] = None
        elif request.act != "move":
            deletes = request.act == "delete" and not is_repeated
            activation.leave(deletes=deletes, request_id=request.order if deletes else "")
            await asyncio.wait([activation.task])
            await activation.started()  # raises the error that has failed the release, if any
            return CallOutcome("", b"") if activation.is_released else ActorRedirect()
        elif (holder := self._move_target(key, request.to, activation.record.version)) != self.peers.node:
            await self.hand_over(activation, holder, pins=True, request_id=request.order)
            if not activation.is_released:
                return ActorRedirect()
        elif (redirect := await activation.confirm()) is not None:
            return redirect
        else:
            activation.record.is_pinned = True
        return CallOutcome(holder, b"")

    def _move_target(self, key: str, to: str, version: int) -> str:
        """Return the id of the node to which a move goes: the node `to`, or else another one by placement."""
        if not to:
            return self.place(key, version, without=self.peers.node)
        nodes = [it for it in self.peers.nodes(self.declared).values() if it.score >= 0 and it.version >= version]
        for each in nodes:
            if to in (each.node, each.name):
                return each.node
        hint = f"the ready nodes with a fitting class are {', '.join(sorted(it.name for it in nodes)) or 'none'}"
        raise BadRequest(f"actor {self.declared.name}/{key} cannot move to {to!r}", hint=hint)

    # -- for activations

    def _activation(self, key: str) -> Activation:
        """Return an actor's activation, and create it if the node's limits allow that."""
        if (found := self.active.get(key)) is None:
            if not self.peers.limits.try_admit():
                message = f"node {self.peers.name} holds actors.active_max={self.settings.active_max} actors"
                self.record_incident("node_full", f"{self.declared.name}/{key}", message)
                raise Overloaded(message, hint="add nodes, shorten the class's idle=, or raise the limit")
            found = self.active[key] = Activation(self, key)
            self.peers.on_activation()
        return found

    def forget(self, activation: Activation) -> None:
        """Remove an activation that has ended."""
        del self.active[activation.key]
        self.warm.pop(activation, None)
        self.peers.limits.forget(activation)

    def record_incident(self, kind: str, actor: str, detail: str) -> None:
        """Record a refusal for the list of problems."""
        if kind.startswith("state_") and kind not in self.incidents:
            _log.warning("actor %s: %s", actor, detail)
        self.incidents[kind] = actor, detail, self.loop.time()

    async def claim(self, activation: Activation) -> ActorGrant | ActorRedirect:
        """Become an actor's holder, or return a redirect to the node that is or should be."""
        if self._is_closed:
            return ActorRedirect()
        own = self.peers.nodes(self.declared).get(self.peers.node)
        # A node that should not hold the actor only looks up its holder, unless no other node could take it.
        declines = (self.is_draining or own is None or own.score < 0) and bool(self.eligible())
        if self.declared.is_saved:
            request = pack(ClaimActor(activation.actor, self.declared.version, declines))
            granted: ActorGrant | ActorRedirect = _decode_claim(
                await self._request_with_retry(activation.actor, request)
            )
            return granted
        probe = ProbeActors(self.declared.name, [activation.key], "" if declines else self.peers.node)
        while True:
            arrivals = self.duplicates.before_claim()
            others = [node for node in self.peers.nodes(self.declared) if node != self.peers.node]
            held = await asyncio.gather(*(self.probe(node, probe) for node in others))
            if arrivals == self.duplicates.arrivals:  # otherwise a node that has just returned may hold the actor
                break
        holder = next((node for node, keys in zip(others, held, strict=True) if keys), activation.rival)
        return ActorRedirect(holder) if holder or declines else ActorGrant(ActorRecord())

    async def probe(self, node: str, request: ProbeActors) -> list[str]:
        """Return the keys that a node holds. Retry until it replies, or no longer has the class."""

        async def attempt() -> list[str]:
            return await self.peers.request_node(node, request) if node in self.peers.nodes(self.declared) else []

        return await with_retries(
            attempt, _BACKOFF.max_s, when=lambda it: is_lost(it) or isinstance(it, DeadlineExceeded)
        )

    def on_probe(self, request: ProbeActors) -> list[str]:
        """Return the keys that this node holds. Of two nodes that claim a key at once, the lower id wins."""
        if request.running:
            return self.duplicates.on_probe(request)
        held = []
        for key in request.keys:
            if (found := self.active.get(key)) is None:
                continue
            # Our own claim is still in flight (no record), and the claimant has the lower id, so it wins.
            if found.record is None and "" < request.claimant < self.peers.node:
                found.rival = request.claimant
            else:
                held.append(key)
        return held

    async def _request_with_retry(self, actor: str, request: bytes) -> bytes:
        """Retry a request to the leader through outages, because the actor cannot continue without the reply."""

        def should_retry(error: Error) -> object:
            if isinstance(error, Overloaded) or not is_outage(error):
                raise from_actor(error) from None
            # `actor` is `CLASS/KEY`.
            found = self.active.get(actor.partition("/")[2])
            return not found or found.record or found.open_calls  # give up only a claim that no caller waits for

        return await with_retries(lambda: self.peers.request_leader(actor, request), _BACKOFF.max_s, when=should_retry)

    def instance_of(self, key: str) -> ActorInstance | IsolatedInstance:
        """Return a new instance that runs an actor's methods, in this process or in a worker process."""
        peers = self.peers
        instance = ActorInstance(self.declared, key, peers.name, peers.injected, peers.runner.hooks)
        return IsolatedInstance(instance, peers.runner, self.declared.name) if self.declared.isolated else instance
