"""The driver of a node's log replicas: it carries out their effects, runs their timer, and applies retention.

Each replica is a pure `LogReplica`. `ReplicaDriver` connects them to the disk, the network and consensus. When a
replica becomes the leader, the driver creates the `LogLeader` that serves that log's requests.

One timer serves all replicas that have work. An idle replica has no timer and sends nothing. A background task *sweeps*
the logs: it folds committed changes into their state, and trims old batches. It also scrubs the store once a day.

After a restore or a rollback of the disk, replicas may lack acknowledged writes (see `Trust`). The store is trusted
again only when its metadata is known to be current and every replica is trusted, so that the distrust survives another
restart.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, Final, Generic, Protocol, TypeVar

from fdn.consensus.storage.rollback_mark import Trust
from fdn.errors import Error
from fdn.scopes.background import cancel, done_within
from fdn.services.log.disk import StreamDisk
from fdn.services.log.forks import is_fork, new_leaderships
from fdn.services.log.messages import ReplicaMessage
from fdn.services.log.placement import REPLICAS_DEFAULT, ReplicaHealth, is_majority
from fdn.services.log.records import LogBatch, LogMetadata, node_of
from fdn.services.log.replication import LogReplica, LogWrite
from fdn.system_requests.retry import any_error, with_retries
from fdn.values.entropy import random_bits

__all__ = ("LeaderT", "LogLeader", "ReplicaDriver")

_log = logging.getLogger(__name__)
_TICK_S: Final = 0.1
_SWEEP_S: Final = 1.0
_SWEEP_S_MAX: Final = 60.0  # the wall clock may jump, and other programs may fill the disk
_SWEEP_LOGS_MAX: Final = 128  # in one transaction, during which appends wait
_FETCHES_MAX: Final = 4
_SCRUB_EVERY_S: Final = 86_400.0
# a copied store waits this long for the other replicas or a leader, and then counts as current
_COPIED_GRACE_PERIOD_S: Final = 15.0
_COMMIT_RECORDS_PER_S: Final = 20  # metadata records with a new `committed` that this node writes to consensus


class LogLeader(Protocol):
    """The leader's side of one log, as the driver uses it. `StreamLeader` describes the members."""

    is_ready: bool

    def refuse(self, reason: str) -> None: ...
    def on_progress(self) -> None: ...
    def on_swept(self, base: LogBatch, /) -> None: ...
    def end(self) -> None: ...


LeaderT = TypeVar("LeaderT", bound=LogLeader)


class ReplicaDriver(Generic[LeaderT]):
    """Drives all replicas of one store, on the user's loop. It implements `LogReplicaEffects`.

    Args:
        wall: Returns the wall time.
        make_leader: Creates a leader from its replica, the result of the store's `load`, and this driver.
        send: Sends a message to a node id.
        propose: Proposes a metadata record to consensus.
        name_of: Returns the name of a replica's node.
        request_leader: Sends a request to a log's leader. It gets the log's name, the request's name and the payload.

    Attributes:
        replicas: This node's replicas, by log name.
        leaders: The leaders on this node, by log name.
        on_leading: Called when a leader is ready for requests.
        on_trust_changed: Called when `trust` has changed.
        on_unanswered: Called with the name of a log whose follower does not reply to this node.
        stretched: Adapts a time to the round trip to some nodes; see `ControlPlane.stretched`.
        is_time_confirmed: Returns whether the time rests on more than this machine's clock.
        has_current_metadata: Whether this node's metadata is at least as new as any that it has ever stored.
        trust: Whether every replica holds all that it has acknowledged.
    """

    def __init__(
        self,
        disk: StreamDisk,
        wall: Callable[[], float],
        make_leader: Callable[[LogReplica, Any, "ReplicaDriver[LeaderT]"], LeaderT],
        send: Callable[[str, ReplicaMessage], None],
        propose: Callable[[LogMetadata], None],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        name_of: Callable[[str], str],
        request_leader: Callable[[str, str, Any], Awaitable[Any]],
    ) -> None:
        self.disk = disk
        self.me = disk.store.me
        self._make_leader = make_leader
        self._wall = wall
        self._send = send
        self._propose = propose
        self._spawn = spawn
        self._name_of = name_of
        self._request_leader = request_leader
        self._loop = asyncio.get_running_loop()
        self.replicas: dict[str, LogReplica] = {}
        self.leaders: dict[str, LeaderT] = {}
        self.on_leading: Callable[[LeaderT], object] = lambda leader: None
        self.on_trust_changed: Callable[[], object] = lambda: None
        self.on_unanswered: Callable[[str], object] = lambda stream: None
        self.stretched: Callable[[float, Iterable[str]], float] = lambda wait_s, nodes: wait_s
        self.is_time_confirmed: Callable[[], bool] = lambda: True
        self.trust = disk.store.trust
        # `Trust.CURRENT` is 0, and higher values mean less trust. A true `trust` therefore means "not trusted".
        self.has_current_metadata = not self.trust
        self._untrusted: set[str] = set()  # the names of the replicas that have not caught up
        self._health = ReplicaHealth()
        # the replicas of the next tick, by log name
        self._busy: dict[str, LogReplica] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._sweeps_at: dict[str, float] = {}  # the wall time of each log's next sweep
        self._swept: dict[str, tuple[LogMetadata, int]] = {}  # the inputs of the last sweep
        # wakes `_sweep_forever`
        self._has_work = asyncio.Event()
        self._fetches = asyncio.Semaphore(_FETCHES_MAX)
        spawn(self._sweep_forever())
        if self.trust is Trust.ROLLED_BACK:
            _log.error("%s is older than it was; its copies count again when they have caught up", disk.store.path)

    def restore(self, metadata: LogMetadata, ends: dict[int, int], commit: int) -> None:
        """Add a replica whose log is already on the disk, at startup. `ends` has the last index of each epoch."""
        self._add(metadata, ends, commit).on_restart(self.trust)

    def on_current_metadata(self) -> None:
        """Record that the metadata was checked against consensus, so the replicas know all their seals."""
        self.has_current_metadata = True
        for name in sorted(self._untrusted):
            self.replicas[name].has_current_metadata = True
            self.schedule_tick(self.replicas[name])
        self._restore_trust()
        if self.disk.store.trust is Trust.COPIED:
            self._spawn(self._expire_grace_period())

    def close(self) -> None:
        """End all leaderships."""
        cancel(self._timer)
        self.has_current_metadata = False  # a replica that is dropped now has not caught up
        for name in list(self.replicas):
            self._drop(name)

    def on_metadata(self, former: LogMetadata, metadata: LogMetadata) -> None:
        """Store the metadata record that replaces `former`, and add or remove this node's replica accordingly."""
        if (replica := self.replicas.get(metadata.name)) is not None:
            replica.check_history(metadata)
            if replica.metadata.uid != metadata.uid or self.me not in metadata.all_replicas:
                self._drop(metadata.name)
        if self.me in metadata.all_replicas:
            if (replica := self.replicas.get(metadata.name)) is None:
                # An empty log: epoch 0 ends at index 0, and nothing is committed.
                replica = self._add(metadata, {0: 0}, 0)
                if not self.has_current_metadata:  # the store may have lost the whole log
                    replica.on_restart(self.disk.store.trust)
                if is_fork(former, metadata) and (later := new_leaderships(former, metadata)):
                    replica.on_emptied(later[0].epoch)
            replica.on_metadata(metadata)
            replica.tick(self._health, self._loop.time())
            self._review(replica)
        else:
            self.disk.write(metadata)

    def on_health(self, health: ReplicaHealth) -> None:
        """Let every replica react to a change of the members or their disks."""
        self._health = health
        for replica in list(self.replicas.values()):
            # it may have to pause before its next append
            if replica.is_leader and len(replica.metadata.copies) < REPLICAS_DEFAULT:
                replica.tick(health, self._loop.time())
            self._review(replica)

    def on_message(self, message: ReplicaMessage) -> None:
        """Pass a message to its replica."""
        if (replica := self.replicas.get(message.stream)) is not None:
            self.schedule_tick(replica)
            replica.on_message(message, self._loop.time())

    def refusal(self, metadata: LogMetadata) -> str:
        """Return why full or failing disks keep a log that this node leads from taking writes, or an empty string."""
        health = self._health
        refusing = health.full - health.hanging  # publishers wait for a disk that hangs
        full = [self._name_of(replica) for replica in metadata.copies if replica in refusing]
        if not full or is_majority(health.up - refusing, metadata.copies):
            return ""
        return f"the disk is full or failing on {', '.join(full)}" + (self.disk.problem and f": {self.disk.problem}")

    # -- the effects of a replica: see `LogReplicaEffects`

    def send(self, to: str, message: ReplicaMessage) -> None:
        self._send(node_of(to), message)

    def propose(self, metadata: LogMetadata) -> None:
        self._propose(metadata)

    def write(self, replica: LogReplica, write: LogWrite | LogMetadata) -> None:
        if isinstance(write, LogWrite) and write.incident is not None:
            self._has_work.set()
        self.disk.write(write, replica.on_synced)

    def fetch(self, replica: LogReplica, to: str, round: int, after: int, applied: int) -> None:
        self._spawn(self._fetch(replica, to, round, after, applied))

    def audit(self, replica: LogReplica, index: int) -> None:
        self._spawn(self._audit(replica, replica.metadata, index))

    def on_trust(self, replica: LogReplica) -> None:
        if replica.trust:
            self._untrusted.add(replica.metadata.name)
            self._set_trust(max(self.trust, replica.trust))
        else:
            self._untrusted.discard(replica.metadata.name)
            self._restore_trust()

    def on_lagging(self, replica: LogReplica, follower: str, has_lost: bool) -> None:
        if has_lost:
            text = "the copy of %s %s on %s has lost batches that it had acknowledged, and is being refilled"
            name = replica.metadata.name
            _log.error(text, self.disk.store.NOUN, name, self._name_of(follower), extra={"stream": name})
        else:
            self.on_unanswered(replica.metadata.name)

    def on_role(self, replica: LogReplica) -> None:
        if replica.is_leader:
            self._spawn(self._start_leader(replica, replica.metadata))
        elif (leader := self.leaders.pop(replica.metadata.name, None)) is not None:
            leader.end()

    def on_commit(self, replica: LogReplica) -> None:
        if (leader := self.leaders.get(replica.metadata.name)) is not None:
            was_ready = leader.is_ready
            leader.on_progress()
            if leader.is_ready and not was_ready:
                self.on_leading(leader)

    async def _fetch(self, replica: LogReplica, to: str, round: int, after: int, applied: int) -> None:
        with contextlib.suppress(Error):  # the replica requests the batches again
            async with self._fetches:
                if replica.is_round_open(to, round):
                    base, batches = await self.disk.run(self.disk.store.fetch, replica.metadata.uid, after, applied)
                    replica.on_fetched(to, round, base, batches, self._loop.time())

    async def _audit(self, replica: LogReplica, metadata: LogMetadata, index: int) -> None:
        """Compare one batch with the leader's. This detects a fork that the metadata does not show."""
        with contextlib.suppress(Error):  # the leader does not reply
            theirs = await self._request_leader(metadata.name, "fingerprint", index)
            mine = await self.disk.run(self.disk.store.fingerprint, metadata.uid, index)
            is_current = (
                self.replicas.get(metadata.name) is replica
                and replica.metadata.epoch == metadata.epoch
                and not replica.is_leader
            )
            if theirs and mine and is_current and not self.disk.problem:
                # A fingerprint is a sequence, a size and a time. Compaction makes the time 0, and it is then not
                # compared.
                size = 3 if theirs[2] and mine[2] else 2
                if tuple(theirs[:size]) != mine[:size]:
                    replica.on_contradiction(index)
                    self.schedule_tick(replica)

    async def _start_leader(self, replica: LogReplica, metadata: LogMetadata) -> None:
        """Load the log and create its leader. Retry after errors, until the epoch ends or the replica is dropped."""

        def is_current() -> bool:
            return self.replicas.get(metadata.name) is replica and replica.metadata.epoch == metadata.epoch

        async def take_lead() -> None:
            loaded = await self.disk.run(self.disk.store.load, metadata.uid) if is_current() else None
            if loaded is not None and is_current():
                self.leaders[metadata.name] = self._make_leader(replica, loaded, self)
                self._review(replica)

        await with_retries(take_lead, _SWEEP_S, when=any_error)

    def _add(self, metadata: LogMetadata, ends: dict[int, int], commit: int) -> LogReplica:
        replica = self.replicas[metadata.name] = LogReplica(self, self.me, random_bits(53), metadata, ends, commit)
        return replica

    def _set_trust(self, trust: Trust) -> None:
        if trust != self.trust:
            if not trust and self.trust is Trust.ROLLED_BACK:
                _log.info("the copies in %s have caught up", self.disk.store.path)
            self.trust = trust
            self.disk.write(trust)
            self._loop.call_soon(self.on_trust_changed)

    def _restore_trust(self) -> None:
        """Trust the store again if its metadata is current and all replicas have caught up."""
        if self.has_current_metadata and not self._untrusted:
            self._set_trust(Trust.CURRENT)

    async def _expire_grace_period(self) -> None:
        """Trust the replicas of a copied store after `_COPIED_GRACE_PERIOD_S`, even if no leader has checked them."""
        await asyncio.sleep(_COPIED_GRACE_PERIOD_S)
        for replica in [self.replicas[name] for name in sorted(self._untrusted)]:
            if replica.trust is Trust.COPIED:
                replica.set_trust(Trust.CURRENT)

    def _drop(self, name: str) -> None:
        del self.replicas[name]
        if name in self._untrusted:
            self._untrusted.remove(name)
            self._loop.call_soon(self._restore_trust)
        self._busy.pop(name, None)
        self._sweeps_at.pop(name, None)
        self._swept.pop(name, None)
        self._has_work.set()
        if (leader := self.leaders.pop(name, None)) is not None:
            leader.end()

    # -- timers

    def _review(self, replica: LogReplica) -> None:
        """Schedule a replica's tick, and tell its leader on this node whether full disks refuse writes."""
        self.schedule_tick(replica)
        if (leader := self.leaders.get(replica.metadata.name)) is not None:
            leader.refuse(self.refusal(replica.metadata))

    def schedule_tick(self, replica: LogReplica) -> None:
        """Include a replica in the next tick."""
        self._busy[replica.metadata.name] = replica
        if self._timer is None:
            self._timer = self._loop.call_later(_TICK_S, self._tick)

    def _tick(self) -> None:
        """Tick each busy replica, and schedule a sweep of each log that has changed."""
        busy, self._busy, self._timer = self._busy, {}, None
        now, record_every_s = self._loop.time(), max(1.0, len(busy) / _COMMIT_RECORDS_PER_S)
        reply_s = self.stretched(0.0, {node_of(it) for replica in busy.values() for it in replica.metadata.copies})
        for name, replica in busy.items():
            replica.reply_s = reply_s
            if replica.tick(self._health, now, record_every_s) or replica.synced < replica.last:
                self.schedule_tick(replica)
            if self._swept.get(name) != (replica.metadata, replica.durable_commit):
                self._sweeps_at[name] = 0.0
                self._has_work.set()

    async def _sweep_forever(self) -> None:
        """Sweep the due logs, shrink and measure the store, and scrub it once a day. Sleep while nothing is due."""
        disk, scrubs_at, is_scrubbing = self.disk, 0.0, False
        while True:
            await asyncio.sleep(_SWEEP_S)
            self._has_work.clear()
            wall, is_shrinking = self._wall(), False
            due = self.due_sweeps()
            with contextlib.suppress(Error):  # the streams stay due
                for start in range(0, len(due), _SWEEP_LOGS_MAX):
                    await self.sweep(due[start : start + _SWEEP_LOGS_MAX])
                # `shrink` and `scrub` each do one step, and return whether more is left.
                is_shrinking = await disk.run(disk.store.shrink)
            with contextlib.suppress(Error):
                await disk.run(disk.measure)
            # A scrub is also due if the wall clock has jumped back.
            if (is_due := not wall < scrubs_at <= wall + _SCRUB_EVERY_S) or is_scrubbing:
                scrubs_at, is_scrubbing = wall + _SCRUB_EVERY_S, False
                with contextlib.suppress(Error):
                    is_scrubbing = await disk.run(disk.store.scrub, is_due)
            idle_s = min(self._sweeps_at.values(), default=math.inf) - self._wall() - _SWEEP_S
            if idle_s > 0 and not (disk.problem or disk.incidents or is_shrinking or is_scrubbing):
                await done_within(min(idle_s, _SWEEP_S_MAX), self._has_work.wait())

    def due_sweeps(self) -> list[str]:
        """Return the names of the logs whose sweep is due."""
        wall = self._wall()
        return [name for name, at in self._sweeps_at.items() if at <= wall]

    async def sweep(self, names: list[str]) -> None:
        """Fold and trim these logs now."""
        replicas = [self.replicas[name] for name in names if name in self.replicas]
        logs = [(replica.metadata, replica.durable_commit) for replica in replicas]
        store, wall = self.disk.store, self._wall()
        store.is_time_confirmed = self.is_time_confirmed()
        swept = await self.disk.run(
            lambda: (store.sweep(logs, wall), [store.base_index(metadata.uid) for metadata, _ in logs])
        )
        for replica, log, (header, due_at), base_index in zip(replicas, logs, *swept, strict=True):
            if self.replicas.get(name := replica.metadata.name) is replica:
                self._swept[name] = log
                # A log that has changed during the sweep is due again at once.
                self._sweeps_at[name] = due_at if log == (replica.metadata, replica.durable_commit) else 0.0
                replica.on_trimmed(base_index)
                if name in self.leaders:
                    self.leaders[name].on_swept(header)
