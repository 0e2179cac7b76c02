"""The part `actors`: serves the node's actor classes, stores actors in its partitions, and handles admin requests.

It registers one service for each actor class, and implements `ActorPeers` for the hosts. A *host* (`ActorHost`) runs
one class's actors on this node. An *activation* is an actor in memory, and its node is the actor's *holder*. Saved
state lies in the cluster's partitions. There the *tenant* `actors`, an `ActorStore` on each partition's leader, handles
the requests for it.
"""

import asyncio
import contextvars
import functools
import heapq
import itertools
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from fdn.declarations import DeclaredService
from fdn.errors import BadRequest, Denied, Error, NotFound, Unreachable
from fdn.messages.payloads import decoder_of
from fdn.parts import PartOf
from fdn.registry.description import ServiceDescription
from fdn.runtime.control.request_dispatch import responds_to
from fdn.runtime.data.send_options import ForwardOptions
from fdn.runtime.membership.view import View
from fdn.runtime.parts.part import Part
from fdn.scopes.background import start_task, stop_task
from fdn.scopes.context import Context
from fdn.services.actors.activation import Activation
from fdn.services.actors.actor_host import ActorHost
from fdn.services.actors.actor_placement import ActorNode
from fdn.services.actors.actor_store import ActorStore
from fdn.services.actors.balancer import ActorBalancer
from fdn.services.actors.declaration import ActorClass
from fdn.services.actors.eviction import ActorLimits
from fdn.services.actors.messages import (
    ActorCall,
    ActorGrant,
    ActorRecord,
    ActorRedirect,
    CallOutcome,
    InspectActor,
    ScanActors,
    ScanStates,
    TaskKey,
    pack,
    valid_key,
)
from fdn.services.actors.object_work import watch_work
from fdn.services.actors.problems import actor_problems, hot_keys
from fdn.services.actors.requests import (
    ActorInfo,
    ActorList,
    ControlActor,
    FindActorClass,
    HeldActors,
    HostSummary,
    ListActors,
    MoveActor,
    ProbeActors,
    ReadActorStates,
    RelayActorRequest,
    SavedStates,
    ShowActor,
    StopActor,
)
from fdn.services.actors.settings import ActorSettings
from fdn.services.actors.state_codec import read_notes
from fdn.services.partitions.part import PartitionsPart
from fdn.services.partitions.tenant import PARTITIONS, Table, partition_of
from fdn.system_requests.typed import A, Request
from fdn.values.process_hooks import ProcessHooks
from fdn.values.secret_marks import masked
from fdn.values.type_notes import without_notes
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("ActorStats", "ActorsPart")

_TENANT: Final = "actors"
_CAPABILITY: Final = "actor"  # marks a service as an actor class
_FORWARD: Final = ForwardOptions()
# How long a leaving node waits for the releases of its remaining actors.
_RELEASE_S: Final = 1.0
_LOOKUPS_MAX: Final = 32  # concurrent lookups of tasks
_REPLY: Final = decoder_of(CallOutcome | ActorRedirect)


@dataclass(frozen=True, slots=True)
class ActorStats:
    """The actors in one node's memory."""

    active: int
    mailbox: int  # unanswered calls
    busy: float  # seconds in methods per second
    moves: int  # actors that rebalancing has moved away


class ActorsPart(Part):
    """The actors of one node. An app with an actor, the first request, or a partition that holds actors loads it."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self.node = kernel.identity.node
        self.name = kernel.identity.name
        self.rng = kernel.rng
        self.may_note = kernel.identity.may_note
        self.injected = kernel.injected
        self.runner = kernel.runner
        self.meters = kernel.recorder.work
        self.hosts: dict[str, ActorHost] = {}
        self._settings: ActorSettings = kernel.settings.section("actors")
        self.limits = ActorLimits(self.hosts, self._settings.active_max, self._settings.active_bytes_max)
        self._balancer = ActorBalancer(self.hosts, self._settings, self)
        self._balancing: asyncio.Task[None] | None = None
        self._nodes: dict[str, tuple[int, dict[str, ActorNode]]] = {}  # by class, with the registry's revision
        # requests in flight: node id and relays
        self._waits: dict[asyncio.Timeout, tuple[str, Sequence[str] | None]] = {}
        self._stuck: set[str] = set()  # nodes blocked by a hanging disk; they count as suspect
        self._hooks = ProcessHooks()
        self._lookups = asyncio.Semaphore(_LOOKUPS_MAX)
        self.busy: Mapping[str, float] = self._balancer.busy

    async def declare(self, declarations: Sequence[ActorClass]) -> Iterable[DeclaredService]:
        return map(self._serve, declarations)

    def _serve(self, declared: ActorClass) -> DeclaredService:
        """Add an app's actor class, and return the service through which callers reach it."""
        host = self.hosts[declared.name] = ActorHost(declared, self._settings, self)
        if declared.has_work and not declared.isolated:
            watch_work(self._hooks)

        def entry(method: str) -> Callable[..., Any]:
            async def run(_: object, call: ActorCall, context: Context) -> Any:
                try:
                    reply = await host.call(method, call, context)
                except BaseException as error:
                    # `mark_forwarded` says that another node has run the call, so that only that node counts it.
                    if call.key not in host.active and _is_from_holder(error):
                        self.kernel.dispatcher.mark_forwarded(context.caller)
                    raise
                if reply.holder != self.node:
                    self.kernel.dispatcher.mark_forwarded(context.caller)
                if call.hop == 1 and isinstance(reply, CallOutcome):  # no exit of a node looks into this bin
                    return msgspec.structs.replace(reply, result=without_notes(reply.result))
                # a node that has forwarded the call gets the whole outcome; a caller gets only the result
                return reply if call.hop or isinstance(reply, ActorRedirect) else msgspec.Raw(reply.result)

            run.__doc__ = getattr(declared.target, method).__doc__
            return run

        return DeclaredService(
            name=declared.name,
            # An instance of a generated class that has one entry method for each of the actor's methods.
            target=type(declared.target.__name__, (), {method: entry(method) for method in declared.methods})(),
            version=str(declared.version),
            capabilities=(_CAPABILITY,),
            concurrency=self._settings.calls_max,
            mailbox_max=None,
            threads=0,
            description=ServiceDescription(declared.name, weight=self._settings.weight),
            checks=(),
            retries=0,
        )

    def lead(self, table: Table) -> ActorStore:
        """Return the tenant of a partition that this node has begun to lead."""

        def serves(node: str, name: str) -> bool:
            instances = () if node in self._stuck else self.kernel.directory.index.instances(name)
            return any(it.node == node and it.status == "alive" for it in instances)

        async def wake(actor: str) -> None:
            name, _, key = actor.partition("/")
            # "ring" runs the actor's due alarms
            await self._direct(ControlActor(name, key, "ring"))

        return ActorStore(table, self.kernel.wall, serves, wake, self.live_tasks, self._check)

    # -- life cycle

    def on_view(self, view: View) -> None:
        partitions: PartitionsPart | None = self.kernel.started("partitions")
        if partitions is not None and (stuck := partitions.stuck_nodes(view)) != self._stuck:
            self._stuck = stuck
            self._nodes.clear()
        for wait, (node, via) in self._waits.items():
            member = None if node in self._stuck else view.members.get(node)
            if not wait.expired() and (member is None or member.status != "alive" or via not in (None, member.via)):
                # expire the timeout at once, so that `_while_alive` raises `Unreachable`
                wait.reschedule(0)
        for name, host in self.hosts.items():
            host.duplicates.on_view()
            host.note_versions()
            if name in self.kernel.dispatcher.suspended:  # each actor starts on another node at its next call
                for each in host.active.values():
                    each.leave()

    def idle_s(self) -> float:
        return min((store.idle_s() for store in self._stores()), default=math.inf)

    def skip(self, seconds: float) -> None:
        for store in self._stores():
            store.poll_at(0.0)
        for each in self._activations():
            each.used_at -= seconds
            each.check_idle()

    async def drain(self) -> None:
        await asyncio.gather(*(host.drain() for host in self.hosts.values()))

    def unfinished(self) -> int:
        return sum(len(host.active) for host in self.hosts.values() if host.eligible(without=self.node))

    async def leave(self) -> None:
        if remaining := self._activations():
            for each in remaining:
                each.leave()
            await asyncio.wait([each.task for each in remaining], timeout=_RELEASE_S)

    async def close(self) -> None:
        await asyncio.gather(*(host.close() for host in self.hosts.values()))
        await stop_task(self._balancing)
        self._hooks.release()

    def stats(self) -> ActorStats:
        summary, mailbox = (
            self._balancer.summary(),
            sum(it.open_calls for host in self.hosts.values() for it in host.warm),
        )
        return ActorStats(summary.active, mailbox, summary.busy, self._balancer.moves)

    def problems(self) -> Iterable[Problem]:
        return (*actor_problems(self.name, self.hosts.values(), self._stores()), *hot_keys(self._balancer.hot))

    def _activations(self) -> list[Activation]:
        return [each for host in self.hosts.values() for each in host.active.values()]

    def _stores(self) -> list[ActorStore]:
        partitions: PartitionsPart | None = self.kernel.started("partitions")
        return cast("list[ActorStore]", [*partitions.local_tenants(_TENANT).values()] if partitions else [])

    # -- `ActorPeers`

    def wall(self) -> float:
        """Return the seconds since 1970."""
        return self.kernel.wall()

    def active(self) -> int:
        """Return the number of actors in memory."""
        return sum(len(host.active) for host in self.hosts.values())

    def on_activation(self) -> None:
        """Start the balancer, unless it runs."""
        if self._balancing is None or self._balancing.done():
            run = self._balancer.run()
            self._balancing = start_task(run, name="fdn-actor-balancer", context=contextvars.Context())

    def nodes(self, declared: ActorClass) -> Mapping[str, ActorNode]:
        """Return the living nodes that have a class, by id."""
        index = self.kernel.directory.index
        # No revision equals -1, so a class without an entry is computed.
        revision, nodes = self._nodes.get(declared.name, (-1, {}))
        if revision != index.revision:
            members, match, nodes = self.kernel.view().members, declared.match, {}
            for it in index.instances(declared.name):
                # `beyond` is set for an instance in another cluster
                if _CAPABILITY in it.capabilities and it.beyond is None and it.node in members:
                    # An actor's `match` tests the node's tags, which therefore stand in for the instance's labels.
                    tagged = msgspec.structs.replace(it, labels=members[it.node].tags)
                    # a score of -1 means that the node must not get actors of this class
                    score = 0 if match is None else match.score(tagged) if match.test(tagged) else -1
                    version = int(it.version) if it.version.isdecimal() else 0
                    is_suspect = it.status != "alive" or it.node in self._stuck
                    is_last_resort = score >= 0 and self.kernel.directory.is_last_resort(it)
                    # An actor class has no checks. Without a stall, it is critical only if nobody can dial its node.
                    is_undiallable = it.health == "critical" and members[it.node].state == "serving"
                    facts = version, it.weight, score if it.ready else -1, is_suspect, is_last_resort, is_undiallable
                    nodes[it.node] = ActorNode(it.node, it.node_name, *facts)
            self._nodes[declared.name] = index.revision, nodes
        return nodes

    def leaders(self) -> Sequence[str]:
        """Return the node id of each partition's leader, or nothing while the partitions are unknown."""
        partitions: PartitionsPart | None = self.kernel.started("partitions")
        return partitions.leaders if partitions and partitions.is_created else ()

    async def request_leader(self, actor: str, request: bytes) -> bytes:
        """Send a request to the leader of an actor's partition, and return the reply."""
        return await (await self.kernel.load(PartitionsPart)).request_tenant(partition_of(actor), _TENANT, request)

    async def live_tasks(self, tasks: Collection[TaskKey]) -> set[TaskKey]:
        """Return the tasks that may run again, and those that cannot be looked up."""
        from fdn.services.tasks.actor_tasks import may_run_again  # imported late: few actors deal with tasks

        async def lives(task: TaskKey) -> bool:
            async with self._lookups:
                return await may_run_again((await self.kernel.load(PartitionsPart)).request_tenant, *task)

        return set(itertools.compress(tasks, await asyncio.gather(*map(lives, tasks))))

    async def forward(self, node: str, target: str, call: ActorCall) -> CallOutcome | ActorRedirect:
        """Call a node within the deadline of the running call."""
        # The timeout of a day leaves the limit to the scope's deadline. None is `retry`.
        send = functools.partial(self.kernel.caller.call, f"{target}@{node}", call, 86_400.0, _REPLY, None, _FORWARD)
        return cast("CallOutcome | ActorRedirect", await self._while_alive(node, send))

    async def request_node(self, node: str, request: Request[A]) -> A:
        """Send a request to a member, over the relays that its calls take."""
        via = member.via if (member := self.kernel.view().members.get(node)) else ()
        relayed = RelayActorRequest(
            [*via, node], cast("Any", request.NAME), request.to_payload(), self._timeout_s(request)
        )
        return request.read_reply(await self._while_alive(node, lambda: self._relay(relayed), via))

    async def _while_alive(self, node: str, send: Callable[[], Any], via: Sequence[str] | None = None) -> Any:
        """Run `send`, and raise `Unreachable` as soon as the node becomes suspect or its relays differ from `via`."""
        wait = asyncio.timeout(None)
        try:
            async with wait:
                self._waits[wait] = node, via
                return await send()
        except TimeoutError:
            if wait.expired():
                raise Unreachable(f"node {node} has stopped answering", maybe_carried_out=True) from None
            raise
        finally:
            self._waits.pop(wait, None)

    def _timeout_s(self, request: Request[Any]) -> float:
        is_alarm = isinstance(request, ControlActor) and request.act == "ring"
        return self.kernel.settings.calls.timeout_s + is_alarm * self._settings.alarm_timeout_s

    def _check(self, node: str, act: str, subject: str) -> None:
        if self.kernel.allows is not None and not self.kernel.allows(node, act, subject):
            raise Denied(f"node {node} may not {act} {subject}", hint="see `fdn acl check`")

    # -- requests from members

    @responds_to(ControlActor)
    async def _direct(self, request: ControlActor) -> CallOutcome | ActorRedirect:
        if (host := self.hosts.get(request.name)) is not None:
            return await host.direct(request, self._timeout_s(request))
        nodes = [it for it in self.kernel.directory.index.instances(request.name) if _CAPABILITY in it.capabilities]
        nodes = [it for it in nodes if it.node != self.node and it.beyond is None]
        if request.is_forwarded or not nodes:
            raise self._unknown(request.name)
        return await self.request_node(self.rng.choice([it for it in nodes if it.is_well] or nodes).node, request)

    @responds_to(RelayActorRequest)
    async def _relay(self, request: RelayActorRequest) -> Any:
        first, *rest = request.path
        name, payload = request.passed, request.payload
        next_request = (
            (request.NAME, msgspec.structs.replace(request, path=rest).to_payload()) if rest else (name, payload)
        )
        requests = self.kernel.control.requests
        return await self.kernel.host.run(requests.request_retryable(first, *next_request, request.timeout_s))

    @responds_to(ProbeActors)
    async def _probe(self, request: ProbeActors) -> list[str]:
        return self.hosts[request.name].on_probe(request) if request.name in self.hosts else []

    @responds_to(HeldActors)
    async def _held(self, request: HeldActors) -> HostSummary:
        found = (it for it in self._activations() if it.record is not None and it.actor.startswith(request.prefix))
        first = heapq.nsmallest(request.limit, found, key=lambda it: it.actor)
        return msgspec.structs.replace(self._balancer.summary(), actors=[*map(self._describe, first)])

    def _describe(self, held: Activation) -> ActorInfo:
        assert held.record is not None
        return msgspec.structs.replace(
            _info(held.actor, held.record),
            node=self.name,
            status="running" if held.running else "idle",
            running=held.running.method if held.running else "",
            mailbox=held.open_calls,
            calls=held.calls,
            load=round(held.load, 6),
            state_bytes=len(held.state),
        )

    # -- requests from operators

    @responds_to(ListActors)
    async def _list(self, request: ListActors) -> ActorList:
        if request.prefix and not request.name:
            raise BadRequest("a prefix of keys needs the name of an actor class", hint="name the class too")
        # One more than the limit is fetched, which shows whether the list is truncated.
        prefix, limit = request.name and f"{request.name}/{request.prefix}", request.limit + 1
        nodes, missing = await self._query_hosts(HeldActors(prefix, limit), request.node)
        found: dict[str, ActorInfo] = {}
        holders: dict[str, str] = {}
        if not request.active and not request.node and (partitions := await self._partitions()):
            scan = pack(ScanActors(prefix, limit))
            for page in await asyncio.gather(
                *(partitions.request_tenant(it, _TENANT, scan) for it in range(PARTITIONS))
            ):
                records = msgspec.msgpack.decode(page, type=dict[str, ActorRecord])
                found |= {actor: _info(actor, it) for actor, it in records.items() if it.state_bytes or it.alarms}
                holders |= {actor: _holder_of(it) for actor, it in records.items()}
        held = ((f"{it.name}/{it.key}", it) for summary in nodes.values() for it in summary.actors)
        # An activation replaces the stored entry, unless the record names another holder, which makes it stale.
        found |= {actor: it for actor, it in held if holders.get(actor, it.node) == it.node}
        if request.name and not found and request.name not in self._classes():
            raise self._unknown(request.name)
        summaries = {name: HostSummary(it.active, it.busy) for name, it in nodes.items()}
        return ActorList([found[it] for it in sorted(found)[: request.limit]], len(found) >= limit, summaries, missing)

    @responds_to(FindActorClass)
    async def _find_class(self, request: FindActorClass) -> bool:
        if request.name in self.hosts and request.method in self.hosts[request.name].declared.methods:
            return True  # this node is starting or stopping
        if request.name in self._classes():  # a node was starting or stopping, or the class lacks the method
            return bool(self.kernel.directory.index.serving(f"{request.name}.{request.method}"))
        if request.has_answered or not (partitions := await self._partitions()):
            return request.has_answered
        scan = pack(ScanActors(f"{request.name}/", 1))
        pages = await asyncio.gather(*(partitions.request_tenant(it, _TENANT, scan) for it in range(PARTITIONS)))
        return any(map(msgspec.msgpack.decode, pages))

    @responds_to(ShowActor)
    async def _show(self, request: ShowActor) -> ActorInfo:
        actor, stored = f"{request.name}/{valid_key(request.key)}", None
        if await self._partitions():
            reply = await self.request_leader(actor, pack(InspectActor(actor)))
            stored = msgspec.msgpack.decode(reply, type=ActorGrant | None)
        nodes, missing = await self._query_hosts(HeldActors(actor, 1))
        held = [it for node in nodes.values() for it in node.actors if it.key == request.key]
        if held and stored is not None:  # a former holder keeps a stale activation until its next call
            holder, saved = _holder_of(stored.record), _info(actor, stored.record)
            found = next((it for it in held if it.node == holder), saved)
            held = [msgspec.structs.replace(found, node=holder, alarms=saved.alarms)]
        info = next(iter(held), None)
        if info is None and stored is not None and (stored.state or stored.record.alarms):
            info = _info(actor, stored.record)
        if info is None:
            if missing:
                text = f"actor {actor} may be in the memory of {', '.join(sorted(missing))}, which did not answer"
                raise Unreachable(text, hint="see `fdn members`")
            if request.name not in self._classes():
                raise self._unknown(request.name)
            raise NotFound(
                f"actor {actor} has no state, and is not in memory",
                hint=f"see `fdn actor ls {request.name}`",
                unknown_id=True,
            )
        if stored is None or not stored.state:
            return info
        nested = {path: it for path, it in read_notes(stored.notes, stored.state).undeclared.items() if it is not None}
        return msgspec.structs.replace(info, state=msgspec.msgpack.decode(masked(stored.state)), undeclared=nested)

    @responds_to(ReadActorStates)
    async def _states(self, request: ReadActorStates) -> SavedStates:
        # The cursor is (partition, last key). An empty page moves it to the next partition, and None ends the scan.
        number, after = request.start
        if number >= PARTITIONS or not (partitions := await self._partitions()):
            return SavedStates([], None, [])
        reply = await partitions.request_tenant(
            number, _TENANT, pack(ScanStates(request.name, after, request.has_alarms))
        )
        page = msgspec.msgpack.decode(reply)  # each row has a key, a version, a state, and perhaps alarms
        states = [(key, version, state) for key, version, state, *_ in page if state]
        alarms = [(it[0], method, args) for it in page for method, args in it[3]] if request.has_alarms else None
        names = [each for it in page for each in it[4]] if request.has_alarms else []
        return SavedStates(states, (number, page[-1][0]) if page else (number + 1, ""), alarms, names)

    @responds_to(MoveActor)
    async def _move(self, request: MoveActor) -> str:
        await self._show(ShowActor(request.name, request.key))
        # `_show` has raised `NotFound` for an unknown actor, which the move would otherwise start.
        holder = (await self._apply_once(ControlActor(request.name, request.key, "move", request.to))).holder
        member = self.kernel.view().members.get(holder)
        return member.name if member else holder

    @responds_to(StopActor)
    async def _stop(self, request: StopActor) -> None:
        if (await self._show(ShowActor(request.name, request.key))).node or request.delete:
            await self._apply_once(ControlActor(request.name, request.key, "delete" if request.delete else "stop"))

    async def _apply_once(self, request: ControlActor) -> CallOutcome | ActorRedirect:
        """Carry out an operator's request for an existing actor, under a new request id so that it acts once."""
        if request.name not in self.hosts and request.name not in self._classes():
            hint = "its nodes may be restarting; try again, or see `fdn members`"
            raise Unreachable(f"no running node has the actor class {request.name!r}", hint=hint)
        # `order` is the request id
        request.order = f"{self.rng.getrandbits(80):x}"
        return await self._direct(request)

    async def _query_hosts(self, request: HeldActors, only: str = "") -> tuple[dict[str, HostSummary], dict[str, str]]:
        """Query the nodes that have an actor class. Return their replies, and the reasons for missing ones, by name."""
        if only and (member := self.kernel.view().named(only)) is None:
            raise NotFound(f"no member is named {only!r}", hint="`fdn members` lists them")
        every = self.kernel.directory.index.every()
        nodes = {it.node for it in every if _CAPABILITY in it.capabilities and it.beyond is None}
        nodes &= {member.node} if only and member else nodes
        gathered = await self.ask_all(request, members=lambda it: it.node in nodes, timeout_s=2.0)
        summaries = {name: request.read_reply(reply) for name, reply in gathered.answers.items()}
        return summaries, {name: why.reason for name, why in gathered.missing.items()}

    async def _partitions(self) -> PartitionsPart | None:
        partitions = await self.kernel.load(PartitionsPart)
        return partitions if await partitions.exists() else None

    def _classes(self) -> list[str]:
        return sorted({it.service for it in self.kernel.directory.index.every() if _CAPABILITY in it.capabilities})

    def _unknown(self, name: str) -> Error:
        hint = f"the running nodes have {', '.join(self._classes()) or 'no actor class'}"
        return NotFound(f"no running node has the actor class {name!r}", hint=hint)


def _is_from_holder(error: BaseException) -> bool:
    """Return whether a forwarded call has ended on the actor's holder, or was cancelled there too."""
    return isinstance(error, asyncio.CancelledError) or bool(getattr(error, "node", None))


def _holder_of(record: ActorRecord) -> str:
    """Return the name of a record's holder, which is its node id without the suffix."""
    return record.holder.rpartition("-")[0]


def _info(actor: str, record: ActorRecord) -> ActorInfo:
    name, _, key = actor.partition("/")
    alarms = {alarm: it.at for alarm, it in record.alarms.items()}
    return ActorInfo(
        name, key, state_bytes=record.state_bytes, version=record.version, alarms=alarms, pinned=record.is_pinned
    )
