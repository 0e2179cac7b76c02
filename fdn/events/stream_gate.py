"""The gate between the publisher and durable streams: it decides whether an event must be stored first.

The gate belongs to the kernel, because the streams part loads only in a cluster that has streams. The publisher
consults it only for subjects without a cached route, so ordinary events cost nothing. A subject is *captured* if its
events must pass `StreamGate.store`.

The gate keeps an event from bypassing a stream that this node does not know yet. It learns of streams from each
member's *record*: the gossiped metadata with the member's loaded parts and its Raft status. The gate
tracks three conditions, which may hold together:

1. *Unsure* (`_is_unsure`): the information is on its way, so every subject is captured and publishers wait. `hold` and
   `joined` begin it. It ends once the members' records have arrived, or `_stay_alone` or `_skip_stragglers` gives them
   up. It also holds while the streams part is loading, or its catalog is behind.
2. *Cluster not met* (`_has_met_cluster` is false): no living member would know the streams. The node cannot wait,
   because it may be the first node. It delivers events at once, and buffers them in `EarlyEventBuffer` for a stream
   that it may learn of later. `joined` begins it, and `on_view` ends it. If such a node expects other members, it is
   *cut off* (`is_cut_off`). A node that only joins others cannot be the first. It stays unsure while it is alone.
   A seed whose settings name other nodes holds its events while it is alone, but is not unsure.
3. *Leaderless* (`lacks_leader`): the cluster may have consensus, but no living member leads it. `on_view` sets it.

*Uninformed* (`is_uninformed`) means cut off or leaderless. It holds no event back. It only means that "no such stream"
is unproven, so a publisher that demands a stream gets `Unreachable` instead of `NotFound`.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

from fdn.errors import DeadlineExceeded, Error, NotFound, Unreachable
from fdn.events.early_events import EarlyEventBuffer
from fdn.messages.subject_matching import PatternTrie
from fdn.runtime.data.send_options import event_id_of
from fdn.runtime.links.greeter import Greeter
from fdn.runtime.loops.loop_call import run_there
from fdn.runtime.loops.plane_thread import PlaneHost
from fdn.runtime.membership.view import View
from fdn.scopes.context import get_scope
from fdn.settings import Settings
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.runtime.control.control_plane import ControlPlane

__all__ = ("PART", "Crossing", "EventSink", "RunEvent", "StreamGate")

_log = logging.getLogger(__name__)
PART: Final = "streaming"
_ALONE_S: Final = 5.0  # how long a restarted member waits for its former cluster
_HOLD_SHARE: Final = 0.8  # the share of `calls.timeout_s` that events may wait for a redial, so that none times out
_STRAGGLERS_S: Final = 0.1  # how long to wait for further members' records, if the first ones show no streams
_RETURN_S: Final = 1.0  # the time within which the current record of a returning member arrives
Crossing = Mapping[int, Any] | None  # the result of `SendOptions.crossing`, which is stored with the event
RunEvent = tuple[str, Any, str | bytes | None, str]  # subject, body, key and id


class EventSink(Protocol):
    """The streams part, as the gate uses it."""

    is_behind: bool  # whether a member knows a newer stream declaration than this node

    def stream_of(self, subject: str) -> str:
        """Return the name of the stream that stores `subject`, or an empty string."""

    def subjects(self) -> list[str]:
        """Return the patterns of all streams."""

    def store(
        self, stream: str, subject: str, body: Any, key: str | bytes | None, id: str, crossing: Crossing = None
    ) -> Awaitable[bool]:
        """Store an event on a majority of the replicas. The result is False for a duplicate."""

    def store_run(self, stream: str, events: Sequence[RunEvent], deadline_at: float) -> Awaitable[Collection[int]]:
        """Store events in one step. The result holds the positions of the duplicates.

        A leader of 0.6.0 adds `~position` for each event that it drops, because another subject has used its id.

        Raises:
            Error: One of the events is refused at once. None of them is stored.
        """


class StreamGate:
    """One node's gate, on the user's loop.

    Its private state:

    - `_is_joining`: True from `hold` to `joined`. Meanwhile, no view can end the wait for records.
    - `_lacks_records`: The node waits for its join, for members' records, or for a former cluster.
    - `_has_streams`: A member has gossiped that it runs the streams part. It is never reset.
    - `_is_unsure`: The result of `_may_miss_streams` at the last call of `changed`.
    - `_has_met_cluster`: False from a start at which other nodes may exist, until `_shows_cluster` is true.
    - `_leaderless_until`: The loop time at which `lacks_leader` ends. It is minus infinity with a leader, infinity
      while a leader is missing, and finite for `_RETURN_S` after a lost bootstrapper returns.
    - `_is_closed`: The node stops, so waiting publishers fail.

    Attributes:
        sink: The streams part, once it has started.
        is_seed: Returns whether `join` or discovery has listed this node itself.
        on_change: Callbacks for every change that may affect the results of `captures`.
        is_active: Whether any subject may be captured.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, settings: Settings) -> None:
        self._loop = loop
        self._settings = settings
        self._timeout_s = settings.calls.timeout_s
        # The names of the streams that this node's settings declare, by subject pattern.
        self._declared: PatternTrie[str] = PatternTrie()
        for name, declared in settings.streams.items():
            for pattern in declared.subjects:
                self._declared.add(pattern, name)
        self._early_events: EarlyEventBuffer | None = None  # from the start until the node knows its cluster's streams
        self._has_met_cluster = True
        self._leaderless_until = -math.inf
        # The members that may bootstrap consensus. They are remembered, because a dead member has no record.
        self._bootstrappers: set[str] = set()
        self._members_min = 1  # the smallest size of the complete cluster, according to the settings
        # whether another member is known; a sole seed may fall silent between its handshake and its record
        self._knows_others = False
        self._redialled_at = 0.0  # the time by which every running member has dialled this node again
        self._is_alone = True  # whether no other living member has sent its record
        self.is_seed: Callable[[], bool] = lambda: True
        self.sink: EventSink | None = None
        self.on_change: list[Callable[[], None]] = []
        self.is_active = False
        self._load: Callable[[], None] = lambda: None
        self._is_joining = self._lacks_records = self._has_streams = self._is_unsure = self._is_closed = False
        self._changed = asyncio.Event()
        # runs while the node waits for a former cluster
        self._alone_timer: asyncio.TimerHandle | None = None
        # starts once some members' records have arrived, and others have not
        self._stragglers_timer: asyncio.TimerHandle | None = None
        # the members from before the latest join, whose records do not count
        self._known: Collection[str] = ()

    def attach(self, control: "ControlPlane", host: PlaneHost, greeter: Greeter, load: Callable[[str], None]) -> None:
        """Serve `fdn.stream.subjects`, and notify clients when the stored subjects may have changed.

        Args:
            load: Starts a part by name, on the control plane's loop.
        """

        def notify_clients() -> None:
            greeter.set_feature("streams", self.is_active)
            if self.sink is not None or self._has_streams:
                host.post(control.links.send_clients, Envelope(Kind.CORE, "fdn.streams"))

        async def answer(payload: Any) -> Any:
            return await run_there(self._loop, self._reply_subjects(payload))

        self._load = lambda: host.post(load, PART)
        self.on_change.append(notify_clients)
        control.requests.handlers["fdn.stream.subjects"] = answer

    @property
    def is_cut_off(self) -> bool:
        """Whether the node expects other members, and has met none that could know the cluster's streams."""
        return not self._has_met_cluster and (self._members_min > 1 or self._knows_others)

    @property
    def lacks_leader(self) -> bool:
        """Whether the cluster may have consensus, while no living member leads it."""
        return self._loop.time() < self._leaderless_until

    @property
    def is_uninformed(self) -> bool:
        """Whether the node is cut off or leaderless, and so may have missed a stream or a configuration release."""
        return self.lacks_leader or self.is_cut_off

    def hold(self) -> None:
        """Hold all events until `joined`."""
        self._is_joining = self._lacks_records = True
        self.changed()

    def joined(
        self, view: View, was_member: bool = False, known: Collection[str] = (), is_dialled: bool = False
    ) -> None:
        """Keep holding all events after a join, until the members' records show whether the cluster has streams.

        Args:
            view: The members after the attempt to join.
            was_member: Whether the node belonged to a cluster with consensus before this start. Such a node also waits
                for that cluster, but only if it uses streams.
            known: The ids of the living members before this join. Their records reveal nothing about the joined
                cluster.
            is_dialled: Whether members of an earlier cluster may be dialling this address. The node waits for them.
        """
        # `redial_s` is the time within which a running member dials this node again.
        settings, redial_s = self._settings, 2 * self._settings.links.redial_max_s
        if self._stragglers_timer is not None:
            self._stragglers_timer.cancel()
        # If records are still awaited from before, the members that were known count too.
        self._stragglers_timer, self._known = None, () if self._lacks_records else known
        if was_member and self.sink is not None and self.sink.subjects():
            self._alone_timer = self._loop.call_later(_ALONE_S, self._stay_alone)
        elif is_dialled and not was_member:
            self._alone_timer = self._loop.call_later(min(redial_s, _HOLD_SHARE * self._timeout_s), self._stay_alone)
        # If no member was known before, any sign that other nodes may exist means that the cluster is not met yet.
        if not known and (was_member or is_dialled or settings.joins or not settings.bind_address.base.is_loopback):
            self._early_events, self._has_met_cluster = (
                EarlyEventBuffer(self._loop, settings.events.unplaced_bytes_max),
                False,
            )
            # A former cluster, or a configured discovery source (`looks`), implies a second member.
            self._members_min = max(len(settings.join), settings.expect, 1 + (was_member or settings.discovery.looks))
            # no delay unless `is_dialled`
            self._redialled_at = self._loop.time() + redial_s * is_dialled
        self._is_joining, self._lacks_records = False, True
        self.on_view(view)
        self.changed()

    def on_view(self, view: View) -> None:
        """Apply a membership change: update the gate's state, and load the streams part once any member gossips it."""
        if view.has_leader:
            self._leaderless_until = -math.inf
        elif view.is_bootstrapped or self._has_lost_bootstrappers(view):
            self._leaderless_until = math.inf
        else:  # a bootstrapper returns with its old record, and the new one follows
            self._leaderless_until = min(self._leaderless_until, self._loop.time() + _RETURN_S)
        if not self._has_streams and any(PART in parts for parts in view.parts.values()):
            self._has_streams = True
            self._load()
        if self._lacks_records and not self._is_joining:
            others = [each for each in view.members.values() if each.status == "alive" and not each.me]
            others = [each for each in others if each.node not in self._known]
            without_record = [each for each in others if each.raft_status is None]
            # A member that died before it sent its record must not hold up ordinary events.
            # An unreachable member is awaited only while no member's record has arrived.
            self._lacks_records = any(each.reachable or len(without_record) == len(others) for each in without_record)
            if self._lacks_records and len(without_record) < len(others) and self._stragglers_timer is None:
                self._stragglers_timer = self._loop.call_later(_STRAGGLERS_S, self._skip_stragglers)
            if self._alone_timer is not None:
                # The wait for a former cluster ends when another member is alive, or this node leads.
                roles = [each.raft_status.role for each in view.members.values() if each.me and each.raft_status]
                if others or "leader" in roles:
                    self._alone_timer.cancel()
                    self._alone_timer = None
                else:
                    self._lacks_records = True
        self._knows_others = not self._has_met_cluster and any(
            not it.me and it.status != "left" for it in view.members.values()
        )
        was_alone = self._is_alone
        if not self._has_met_cluster:
            self._is_alone = not any(
                it.raft_status and not it.me and it.status == "alive" for it in view.members.values()
            )
        if not self._has_met_cluster and self._shows_cluster(view):
            self._has_met_cluster = True
            self.changed()
        elif self._is_unsure != self._may_miss_streams() or self._is_alone != was_alone:
            self.changed()

    def changed(self) -> None:
        """Recompute the state, and wake held publishers. Call it when the sink's subjects or `is_behind` change."""
        self._is_unsure = self._may_miss_streams()
        if self._early_events is not None and self._has_met_cluster and not self._is_unsure:
            early_events, self._early_events = self._early_events, None
            early_events.flush(self._store_late)  # before the held events, which are newer
        self._changed.set()
        # `set` has woken the current waiters; later ones must block again
        self._changed.clear()
        self.is_active = self._is_unsure or self.sink is not None or self._early_events is not None
        for callback in self.on_change:
            callback()

    def close(self) -> None:
        """Fail the events that are held."""
        self._is_closed = True
        if self._early_events is not None and (self._members_min > 1 or self._knows_others):
            self._early_events.abandon()
        for timer in filter(None, (self._alone_timer, self._stragglers_timer)):
            timer.cancel()
        self._changed.set()

    def captures(self, subject: str) -> bool:
        """Return whether events of `subject` must pass `store`."""
        return (
            self._is_unsure
            or self.stores(subject)
            or (self._early_events is not None and not self._early_events.is_full)
        )

    def stores(self, subject: str) -> bool:
        """Return whether an event of `subject` is stored or refused, because a known or declared stream has it."""
        return self.sink is not None and bool(self.sink.stream_of(subject) or self._declared.matching(subject))

    def known_stream(self, subject: str) -> str:
        """Return the name of the stream that stores `subject`; empty if there is none, or the node is unsure."""
        return "" if self._is_unsure or self.sink is None else self.sink.stream_of(subject)

    async def settled(self) -> None:
        """Wait until this node knows every stream that a member knows.

        Raises:
            DeadlineExceeded: No member has sent its streams in time.
            Unreachable: The node stops, or only joins others and has met none in time.
        """
        if self._is_unsure and not self._may_miss_streams():  # discovery has listed this node meanwhile
            self.changed()
        if self._is_unsure:
            await self._wait_while(lambda: self._is_unsure)

    async def _wait_while(self, is_held: Callable[[], bool]) -> None:
        """Wait until a change ends `is_held`, at most until the caller's deadline. `settled` lists the errors."""
        scope = get_scope()
        try:
            async with asyncio.timeout_at((scope and scope.deadline_at) or self._loop.time() + self._timeout_s):
                while is_held():
                    if self._is_closed:
                        raise Unreachable("this node stopped before it knew the streams", hint="use another node")
                    await self._changed.wait()
        except TimeoutError:
            if self._waits_for_members() or self._misses_named_nodes():
                raise Unreachable(
                    "this node has not met its cluster, so it cannot know which subjects are stored",
                    hint="nothing was published; start the other nodes, or list only this node's own address in `join`",
                ) from None
            raise DeadlineExceeded(
                "this node has not learned which subjects the cluster stores",
                hint="nothing was published; `fdn members` shows which members this node reaches",
            ) from None

    async def redialled(self) -> None:
        """Wait while the node is alone, and members of an earlier cluster may still dial it, and for their records."""
        if self._alone_timer is not None:
            with contextlib.suppress(Error):
                await self.settled()

    async def subjects(self) -> list[str]:
        """Return the patterns of all known and declared streams, for a client."""
        await self.settled()
        declared = (pattern for stream in self._settings.streams.values() for pattern in stream.subjects)
        return [] if self.sink is None else list(dict.fromkeys((*self.sink.subjects(), *declared)))

    async def store(
        self, subject: str, body: Any, key: str | bytes | None, id: str | None, crossing: Crossing = None
    ) -> bool | None:
        """Store an event if a stream has its subject. An `id` other than None demands a stream; it may be empty.

        Returns:
            Whether the event is new, or None without a stream. Subscribers must not get a duplicate.

        Raises:
            NotFound: No stream has the subject, although `id` or a declaration demands one.
            Unreachable: `id` demands a stream, and the node is cut off. Or the node has met no named node in time.
        """
        if id is None and self._misses_named_nodes() and not self.stores(subject):
            await self._wait_while(lambda: self._is_unsure or self._misses_named_nodes())
        elif self._is_unsure:
            await self.settled()
        if self.sink is not None and (stream := self.sink.stream_of(subject)):
            return await self.sink.store(stream, subject, body, key, id or event_id_of(crossing), crossing)
        if id is not None or self._declared.matching(subject):
            raise self._no_stream(subject, "id=" if id else "durable=True")
        if (early_events := self._early_events) is not None and not early_events.is_full:
            # warn only for the first buffered event
            if not early_events and self.is_cut_off:
                _log.warning(
                    "this node publishes before it has met its cluster; if a stream stores %r, it gets the events "
                    "only if this node runs until then",
                    subject,
                )
            early_events.add(subject, body, key)
            if early_events.is_full:
                self.changed()
        return None

    async def _reply_subjects(self, payload: Any) -> Any:
        """Reply to `fdn.stream.subjects`. Only a node that has seen streams can prove that a stream was deleted."""
        subjects = await self.subjects()
        if not isinstance(payload, dict) or not payload.get("detailed"):
            return subjects
        is_complete = self._has_met_cluster and self._has_streams
        # On the wire, "unsure" means leaderless. It is not `_is_unsure`, which `subjects` has waited out.
        return {"subjects": subjects, "complete": is_complete, "cut_off": self.is_cut_off, "unsure": self.lacks_leader}

    def _no_stream(self, subject: str, demand: str) -> Error:
        """Return the error for an event that demands a stream, although no known stream stores its subject."""
        for name in self._declared.matching(subject):
            return NotFound(
                f"this node declares the stream {name} for {subject!r}, but the stream was removed or changed",
                hint="nothing was published; create the stream again, or restart the node, which creates it",
            )
        if self.is_uninformed:
            return Unreachable(
                f"this node has not met its cluster, so it cannot know whether a stream stores {subject!r}",
                hint="nothing was published; start the nodes that store the streams",
            )
        return NotFound(
            f"no stream stores {subject!r}, and {demand} needs one", hint="create it with `fdn stream create`"
        )

    def _store_late(self, subject: str, body: Any, key: str | bytes | None) -> Awaitable[Any] | None:
        """Store a buffered early event. Return None if no stream has its subject."""
        if self.sink is None or not (stream := self.sink.stream_of(subject)):
            return None
        return self.sink.store(stream, subject, body, key, "")

    def _shows_cluster(self, view: View) -> bool:
        """Return whether the living members would know the cluster's streams.

        They do if this node leads consensus, if another living member knows the cluster id, or if no expected node is
        missing.
        """
        living = [(it.me, it.raft_status) for it in view.members.values() if it.status == "alive" and it.raft_status]
        if any(it.role == "leader" if is_me else it.cluster_id for is_me, it in living):
            return True
        return len(living) >= max(2, self._members_min) and self._loop.time() >= self._redialled_at

    def _has_lost_bootstrappers(self, view: View) -> bool:
        """Return whether all members that may bootstrap consensus are silent. They may have bootstrapped it since."""
        # A member may bootstrap alone (`founds`), or once a number of nodes have met (`expect`).
        self._bootstrappers = {
            node
            for node, it in view.members.items()
            if ((it.raft_status.founds or it.raft_status.expect) if it.raft_status else node in self._bootstrappers)
        }
        bootstrappers = [it for node in self._bootstrappers if (it := view.members[node]).status != "left"]
        return bool(bootstrappers) and not any(it.status == "alive" and it.raft_status for it in bootstrappers)

    def _stay_alone(self) -> None:
        """Stop waiting for a former cluster."""
        self._alone_timer, self._lacks_records = None, False
        self.changed()

    def _skip_stragglers(self) -> None:
        """Stop waiting for the remaining members' records, unless there is a sign of streams."""
        if self._lacks_records and not self._has_streams and self.sink is None:
            self._lacks_records = False
            self.changed()

    def _waits_for_members(self) -> bool:
        """Return whether this node only joins others, and has met none."""
        settings = self._settings
        is_alone = self._is_alone and not self._has_met_cluster
        return is_alone and settings.joins and not settings.expect and not self.is_seed()

    def _misses_named_nodes(self) -> bool:
        """Return whether this node's settings name other nodes, and it has met none."""
        is_alone = self._is_alone and not self._has_met_cluster
        return is_alone and max(len(self._settings.join), self._settings.expect) > 1

    def _may_miss_streams(self) -> bool:
        """Return whether a member may know a stream that this node does not."""
        if self._waits_for_members():
            return True
        # Without a sink, `_has_streams` means that the streams part is still loading.
        return self._lacks_records or (self._has_streams if self.sink is None else self.sink.is_behind)
