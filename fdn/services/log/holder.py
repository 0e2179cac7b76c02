"""The driver of a node's log replicas: it carries out their effects, runs their timer, and applies retention.

Each replica is a pure `StreamCopy`. `CopyHolder` connects them to the disk, the network and consensus. When a replica
becomes the leader, the driver creates the `LedLog` that serves that log's requests.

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
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, Generic, Protocol, TypeVar

from fdn.background import cancel, done_within
from fdn.consensus.storage.mark import Trust
from fdn.errors import Error
from fdn.repetition import any_error, repeat
from fdn.services.log.disk import StreamDisk
from fdn.services.log.history import is_fork, new_leaderships
from fdn.services.log.messages import CopyMessage
from fdn.services.log.placement import COPIES_DEFAULT, CopyHealth, is_majority
from fdn.services.log.records import EventBatch, StreamRow, node_of
from fdn.services.log.replication import LogWrite, StreamCopy
from fdn.values.entropy import random_bits

__all__ = ("CopyHolder", "Led", "LedLog")

_log = logging.getLogger("fdn.services.streams.holder")
_TEND_S: Final = 0.1
_SWEEP_S: Final = 1.0
_SWEEP_S_MAX: Final = 60.0  # the wall clock may jump, and other programs may fill the disk
_SWEEP_LOGS_MAX: Final = 128  # in one transaction, during which appends wait
_FETCHES_MAX: Final = 4
_SCRUB_EVERY_S: Final = 86_400.0
# a copied store waits this long for the other replicas or a leader, and then counts as current
_COPIED_WAIT_S: Final = 15.0
_NOTES_PER_S: Final = 20  # metadata records with a new `committed` that this node writes to consensus


class LedLog(Protocol):
    """The leader's side of one log, as the driver uses it. `LedStream` describes the members."""

    is_ready: bool

    def refuse(self, reason: str) -> None: ...
    def on_progress(self) -> None: ...
    def on_swept(self, base: EventBatch, /) -> None: ...
    def end(self) -> None: ...


Led = TypeVar("Led", bound=LedLog)


class CopyHolder(Generic[Led]):
    """Drives all replicas of one store, on the user's loop. It implements `CopyHost`.

    Args:
        wall: Returns the wall time.
        lead: Creates a leader from its replica, the result of the store's `load`, and this driver.
        send: Sends a message to a node id.
        propose: Proposes a metadata record to consensus.
        name_of: Returns the name of a replica's node.
        ask: Sends a request to a log's leader. It gets the log's name, the request's name and the payload.

    Attributes:
        copies: This node's replicas, by log name.
        led: The leaders on this node, by log name.
        on_leading: Called when a leader is ready for requests.
        on_verdict: Called when `trust` has changed.
        on_unanswered: Called with the name of a log whose follower does not reply to this node.
        is_upgraded: Returns whether no member will run an earlier version again.
        is_time_confirmed: Returns whether the time rests on more than this machine's clock.
        has_current_rows: Whether this node's metadata is at least as new as any that it has ever stored.
        trust: Whether every replica holds all that it has acknowledged.
    """

    def __init__(
        self,
        disk: StreamDisk,
        wall: Callable[[], float],
        lead: Callable[[StreamCopy, Any, "CopyHolder[Led]"], Led],
        send: Callable[[str, CopyMessage], None],
        propose: Callable[[StreamRow], None],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        name_of: Callable[[str], str],
        ask: Callable[[str, str, Any], Awaitable[Any]],
    ) -> None:
        self.disk = disk
        self.me = disk.store.me
        self._make_led = lead
        self._wall = wall
        self._send = send
        self._propose = propose
        self._spawn = spawn
        self._name_of = name_of
        self._ask = ask
        self._loop = asyncio.get_running_loop()
        self.copies: dict[str, StreamCopy] = {}
        self.led: dict[str, Led] = {}
        self.on_leading: Callable[[Led], object] = lambda led: None
        self.on_verdict: Callable[[], object] = lambda: None
        self.on_unanswered: Callable[[str], object] = lambda stream: None
        self.is_upgraded: Callable[[], bool] = lambda: False
        self.is_time_confirmed: Callable[[], bool] = lambda: True
        self.trust = disk.store.trust
        self.has_current_rows = not self.trust
        self._doubted: set[str] = set()  # the names of the replicas that have not caught up
        self._health = CopyHealth()
        self._busy: dict[str, StreamCopy] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._sweeps_at: dict[str, float] = {}  # the wall time of each log's next sweep
        self._swept: dict[str, tuple[StreamRow, int]] = {}  # the inputs of the last sweep
        self._has_work = asyncio.Event()
        self._fetches = asyncio.Semaphore(_FETCHES_MAX)
        spawn(self._sweep_forever())
        if self.trust is Trust.ROLLED_BACK:
            _log.error("%s is older than it was; its copies count again when they have caught up", disk.store.path)

    def restore(self, row: StreamRow, ends: dict[int, int], commit: int) -> None:
        """Add a replica whose log is already on the disk, at startup."""
        self._add(row, ends, commit).on_restart(self.trust)

    def on_current_rows(self) -> None:
        """Record that the metadata was checked against consensus, so the replicas know all their seals."""
        self.has_current_rows = True
        for name in sorted(self._doubted):
            self.copies[name].has_current_row = True
            self.touch(self.copies[name])
        self._settle_trust()
        if self.disk.store.trust is Trust.COPIED:
            self._spawn(self._end_patience())

    def close(self) -> None:
        """End all leaderships."""
        cancel(self._timer)
        self.has_current_rows = False  # a replica that is dropped now has not caught up
        for name in list(self.copies):
            self._drop(name)

    def on_row(self, former: StreamRow, row: StreamRow) -> None:
        """Store the metadata record that replaces `former`, and add or remove this node's replica accordingly."""
        if (copy := self.copies.get(row.name)) is not None:
            copy.check_history(row)
            if copy.row.uid != row.uid or self.me not in row.holders:
                self._drop(row.name)
        if self.me in row.holders:
            if (copy := self.copies.get(row.name)) is None:
                copy = self._add(row, {0: 0}, 0)
                if not self.has_current_rows:  # the store may have lost the whole log
                    copy.on_restart(self.disk.store.trust)
                if is_fork(former, row) and (later := new_leaderships(former, row)):
                    copy.on_emptied(later[0].epoch)
            copy.on_row(row)
            copy.tend(self._health, self._loop.time())
            self._review(copy)
        else:
            self.disk.write(row)

    def on_health(self, health: CopyHealth) -> None:
        """Let every replica react to a change of the members or their disks."""
        self._health = health
        for copy in list(self.copies.values()):
            if copy.leads and len(copy.row.copies) < COPIES_DEFAULT:  # it may have to pause before its next append
                copy.tend(health, self._loop.time())
            self._review(copy)

    def on_message(self, message: CopyMessage) -> None:
        """Pass a message to its replica."""
        if (copy := self.copies.get(message.stream)) is not None:
            self.touch(copy)
            copy.on_message(message, self._loop.time())

    def refusal(self, row: StreamRow) -> str:
        """Return why full or failing disks keep a log that this node leads from taking writes, or an empty string."""
        health = self._health
        refusing = health.full - health.hanging  # publishers wait for a disk that hangs
        full = [self._name_of(copy) for copy in row.copies if copy in refusing]
        if not full or is_majority(health.up - refusing, row.copies):
            return ""
        return f"the disk is full or failing on {', '.join(full)}" + (self.disk.problem and f": {self.disk.problem}")

    # -- the effects of a replica: see `CopyHost`

    def send(self, to: str, message: CopyMessage) -> None:
        self._send(node_of(to), message)

    def propose(self, row: StreamRow) -> None:
        self._propose(row)

    def write(self, copy: StreamCopy, write: LogWrite | StreamRow) -> None:
        if isinstance(write, LogWrite) and write.incident is not None:
            self._has_work.set()
        self.disk.write(write, copy.on_synced)

    def fetch(self, copy: StreamCopy, to: str, round: int, after: int, applied: int) -> None:
        self._spawn(self._fetch(copy, to, round, after, applied))

    def audit(self, copy: StreamCopy, index: int) -> None:
        self._spawn(self._audit(copy, copy.row, index))

    def on_trust(self, copy: StreamCopy) -> None:
        if copy.trust:
            self._doubted.add(copy.row.name)
            self._set_trust(max(self.trust, copy.trust))
        else:
            self._doubted.discard(copy.row.name)
            self._settle_trust()

    def on_lagging(self, copy: StreamCopy, follower: str, has_lost: bool) -> None:
        if has_lost:
            text = "the copy of %s %s on %s has lost batches that it had acknowledged, and is being refilled"
            name = copy.row.name
            _log.error(text, self.disk.store.NOUN, name, self._name_of(follower), extra={"stream": name})
        else:
            self.on_unanswered(copy.row.name)

    def on_role(self, copy: StreamCopy) -> None:
        if copy.leads:
            self._spawn(self._lead(copy, copy.row))
        elif (led := self.led.pop(copy.row.name, None)) is not None:
            led.end()

    def on_commit(self, copy: StreamCopy) -> None:
        if (led := self.led.get(copy.row.name)) is not None:
            was_ready = led.is_ready
            led.on_progress()
            if led.is_ready and not was_ready:
                self.on_leading(led)

    async def _fetch(self, copy: StreamCopy, to: str, round: int, after: int, applied: int) -> None:
        with contextlib.suppress(Error):  # the replica requests the batches again
            async with self._fetches:
                if copy.awaits(to, round):
                    base, batches = await self.disk.run(self.disk.store.fetch, copy.row.uid, after, applied)
                    copy.on_fetched(to, round, base, batches, self._loop.time())

    async def _audit(self, copy: StreamCopy, row: StreamRow, index: int) -> None:
        """Compare one batch with the leader's. This detects a fork that the metadata does not show."""
        with contextlib.suppress(Error):  # an earlier version has no fingerprints
            theirs = await self._ask(row.name, "fingerprint", index)
            mine = await self.disk.run(self.disk.store.fingerprint, row.uid, index)
            is_current = self.copies.get(row.name) is copy and copy.row.epoch == row.epoch and not copy.leads
            if theirs and mine and is_current and not self.disk.problem:
                size = 3 if theirs[2] and mine[2] else 2
                if tuple(theirs[:size]) != mine[:size]:
                    copy.on_contradiction(index)
                    self.touch(copy)

    async def _lead(self, copy: StreamCopy, row: StreamRow) -> None:
        """Load the log and create its leader. Retry after errors, until the epoch ends or the replica is dropped."""
        def is_current() -> bool:
            return self.copies.get(row.name) is copy and copy.row.epoch == row.epoch

        async def take_lead() -> None:
            loaded = await self.disk.run(self.disk.store.load, row.uid) if is_current() else None
            if loaded is not None and is_current():
                self.led[row.name] = self._make_led(copy, loaded, self)
                self._review(copy)

        await repeat(take_lead, _SWEEP_S, when=any_error)

    def _add(self, row: StreamRow, ends: dict[int, int], commit: int) -> StreamCopy:
        copy = self.copies[row.name] = StreamCopy(self, self.me, random_bits(53), row, ends, commit)
        return copy

    def _set_trust(self, trust: Trust) -> None:
        if trust != self.trust:
            if not trust and self.trust is Trust.ROLLED_BACK:
                _log.info("the copies in %s have caught up", self.disk.store.path)
            self.trust = trust
            self.disk.write(trust)
            self._loop.call_soon(self.on_verdict)

    def _settle_trust(self) -> None:
        """Trust the store again if its metadata is current and all replicas have caught up."""
        if self.has_current_rows and not self._doubted:
            self._set_trust(Trust.CURRENT)

    async def _end_patience(self) -> None:
        """Trust the replicas of a copied store after `_COPIED_WAIT_S`, even if no leader has checked them."""
        await asyncio.sleep(_COPIED_WAIT_S)
        for copy in [self.copies[name] for name in sorted(self._doubted)]:
            if copy.trust is Trust.COPIED:
                copy.set_trust(Trust.CURRENT)

    def _drop(self, name: str) -> None:
        del self.copies[name]
        if name in self._doubted:
            self._doubted.remove(name)
            self._loop.call_soon(self._settle_trust)
        self._busy.pop(name, None)
        self._sweeps_at.pop(name, None)
        self._swept.pop(name, None)
        self._has_work.set()
        if (led := self.led.pop(name, None)) is not None:
            led.end()

    # -- timers

    def _review(self, copy: StreamCopy) -> None:
        """Schedule a replica's tick, and tell its leader on this node whether full disks refuse writes."""
        self.touch(copy)
        if (led := self.led.get(copy.row.name)) is not None:
            led.refuse(self.refusal(copy.row))

    def touch(self, copy: StreamCopy) -> None:
        """Include a replica in the next tick."""
        self._busy[copy.row.name] = copy
        if self._timer is None:
            self._timer = self._loop.call_later(_TEND_S, self._tend)

    def _tend(self) -> None:
        """Tick each busy replica, and schedule a sweep of each log that has changed."""
        busy, self._busy, self._timer = self._busy, {}, None
        now, note_every_s = self._loop.time(), max(1.0, len(busy) / _NOTES_PER_S)
        for name, copy in busy.items():
            if copy.tend(self._health, now, note_every_s) or copy.synced < copy.last:
                self.touch(copy)
            if self._swept.get(name) != (copy.row, copy.settled):
                self._sweeps_at[name] = 0.0
                self._has_work.set()

    async def _sweep_forever(self) -> None:
        """Sweep the due logs, shrink and measure the store, and scrub it once a day. Sleep while nothing is due."""
        disk, scrubs_at, is_scrubbing = self.disk, 0.0, False
        while True:
            await asyncio.sleep(_SWEEP_S)
            self._has_work.clear()
            wall, is_shrinking = self._wall(), False
            due = [name for name, at in self._sweeps_at.items() if at <= wall]
            with contextlib.suppress(Error):  # the streams stay due
                for start in range(0, len(due), _SWEEP_LOGS_MAX):
                    await self.sweep(due[start : start + _SWEEP_LOGS_MAX])
                is_shrinking = await disk.run(disk.store.shrink)
            with contextlib.suppress(Error):
                await disk.run(disk.measure)
            if (is_due := not wall < scrubs_at <= wall + _SCRUB_EVERY_S) or is_scrubbing:
                scrubs_at, is_scrubbing = wall + _SCRUB_EVERY_S, False
                with contextlib.suppress(Error):
                    is_scrubbing = await disk.run(disk.store.scrub, is_due)
            pause_s = min(self._sweeps_at.values(), default=math.inf) - self._wall() - _SWEEP_S
            if pause_s > 0 and not (disk.problem or disk.incidents or is_shrinking or is_scrubbing):
                await done_within(min(pause_s, _SWEEP_S_MAX), self._has_work.wait())

    async def sweep(self, names: list[str]) -> None:
        """Fold and trim these logs now."""
        copies = [self.copies[name] for name in names if name in self.copies]
        logs = [(copy.row, copy.settled) for copy in copies]
        store, wall = self.disk.store, self._wall()
        store.may_compact = self.is_upgraded()
        store.is_time_confirmed = self.is_time_confirmed()
        swept = await self.disk.run(lambda: (store.sweep(logs, wall), [store.base_index(row.uid) for row, _ in logs]))
        for copy, log, (header, due_at), base_index in zip(copies, logs, *swept, strict=True):
            if self.copies.get(name := copy.row.name) is copy:
                self._swept[name] = log
                self._sweeps_at[name] = due_at if log == (copy.row, copy.settled) else 0.0
                copy.on_trimmed(base_index)
                if name in self.led:
                    self.led[name].on_swept(header)
