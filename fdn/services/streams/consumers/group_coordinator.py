"""The coordinator of one durable group, on its stream's leader: it serves pulls, retries and dead letters.

`GroupCoordinator` reads the log into the pure `DurableGroup`, and assigns events to the consumers' long polls. It
applies the reported outcomes, retries failed events with backoff, and dead-letters them after the last retry. It also
takes events back from consumers that vanish.

A *pull* is a consumer's numbered request for events, and its heartbeat. Its field `stands` marks a long poll. A *run*
is a sequence of events with one key. The *cursor* is the last sequence number that the group has examined. An event is
*revived* while its dead letter is being retried. A consumer's id on a member is `NODE_ID/GENERATION/RANDOM`.

Invariant: a reply is sent only when its effect is on a majority of the disks. The next leader therefore knows every
assignment and every attempt, and a deposed leader delivers nothing.
"""

import asyncio
import contextlib
import logging
import math
import sys
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import Error, NotFound, NotLeader, Overloaded, Unreachable
from fdn.scopes.background import cancel, start_task
from fdn.services.log.long_polls import LONG_POLL_S
from fdn.services.log.records import StoredEvent
from fdn.services.streams.consumers.dead_letters import DeadLetter, DeadLetters
from fdn.services.streams.consumers.durable_group import DurableGroup, PassedRange, UnackedEvent
from fdn.services.streams.consumers.event import has_field, order_key
from fdn.services.streams.consumers.group_store import GroupStore
from fdn.services.streams.consumers.requests import POLL_S, PulledEvents, PullEvents, SettleEvents
from fdn.services.streams.consumers.settings import ConsumerSettings
from fdn.services.streams.consumers.tail import StreamTail
from fdn.values.backoff import Backoff
from fdn.values.wildcards import overlap

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.services.streams.stream_leader import StreamLeader

__all__ = ("GroupCoordinator", "reply_bytes_max")

_log = logging.getLogger(__name__)
# heartbeats in `consumers.timeout_s`. Silence is counted in timer ticks, so a stalled leader expires nobody.
_HEARTBEATS_PER_TIMEOUT: Final = 5
_PULL_BYTES_MAX: Final = 2**20
_EVENT_BYTES: Final = 256  # the estimated size of an event in a reply, beside its payload
_SCAN_EVENTS_MIN: Final = 64
_PAGE_EVENTS_MIN: Final = 256
_WARNING_INTERVAL_S: Final = 60.0
_Runs = list[list[UnackedEvent]]


def reply_bytes_max(kernel: "Kernel") -> int:
    """Return a byte limit for the events of one reply, low enough that a node can forward the reply to a client."""
    return min(kernel.settings.data.body_bytes_max, kernel.settings.data.frame_bytes_max) // 2


class _Consumer(msgspec.Struct):
    """The leader's liveness record of one consumer."""

    number: int = 0  # the number of its newest pull
    silent_beats: int = 0
    stands: bool = False  # whether it waits in a long poll that its member renews, which replaces its heartbeats
    # its member's boot generation at its first pull; its name may have a lower one after a start from an older
    # `data_dir`
    generation: int = 0


class GroupCoordinator:
    """Coordinates one group for the duration of one leadership.

    The heartbeat timer stops while all consumers wait in long polls that their members renew, so an idle group is
    cheap.
    """

    def __init__(
        self,
        name: str,
        group: DurableGroup,
        leader: "StreamLeader",
        store: GroupStore,
        tail: StreamTail,
        kernel: "Kernel",
    ) -> None:
        self._label = f"group {name} of stream {leader.name}"
        self._tail = tail
        self.name, self.group, self.position = name, group, group.position
        self.former_pattern = ""  # the pattern before the last change; its consumers may still report their last events
        self._leader, self._store, self._kernel, self._loop = leader, store, kernel, kernel.loop
        self._settings: ConsumerSettings = kernel.settings.section("consumers")
        self._heartbeat_s = self._settings.timeout_s / _HEARTBEATS_PER_TIMEOUT
        # the stored events of `group.unacked`; a new leader reads them on demand
        self._events: dict[int, StoredEvent] = {}
        self._consumers = {each.holder: _Consumer() for each in group.unacked.values() if each.holder}
        # the waiting pull of each consumer, the longest wait first
        self._waiting: dict[str, tuple[PullEvents, asyncio.Future[_Runs]]] = {}
        self._saved_cursor = self.position.cursor
        self.expired_at_start = self._loop.time(), self.position.expired
        self._oldest = 0  # no unacknowledged event of the log has a lower sequence number
        self._has_seen_field = False  # whether any event has had the field `ordered_by`
        self._warned_at: dict[str, float] = {}
        # the sequence number and wall time of the oldest unfinished event
        self._oldest_event: tuple[int, float] | None = None
        self.dead_letters = DeadLetters(name, group, store)
        self._is_closed = self._is_removed = False
        self._heartbeat_timer: asyncio.TimerHandle | None = None
        self._backoff_timer: asyncio.TimerHandle | None = None
        self._serving: asyncio.Task[None] | None = None
        # whether the group is caught up, so that its cursor may skip to `tail.examined`
        self._is_caught_up = self.position.cursor >= leader.last
        tail.add(self)
        self._on_heartbeat()

    def close(self, *, is_removed: bool = False) -> None:
        """End all activity, because the leadership has ended, the node stops, or the group is removed."""
        self._is_closed = True
        self._is_removed = is_removed
        self._tail.discard(self)
        cancel(self._heartbeat_timer, self._backoff_timer, self._serving)
        for consumer in list(self._waiting):
            self._complete_pull(consumer, [])

    async def save(self) -> None:
        """Return when the group's state is on a majority of the disks."""
        self.wake()
        await asyncio.shield(self._write())

    def wake(self) -> None:
        """Serve the waiting pulls, because events may have become available."""
        if self._waiting and (self._serving is None or self._serving.done()):
            self._serving = start_task(self._serve(), self._loop, name=f"fdn-group-{self.name}")

    def idle_s(self) -> float:
        """Return the seconds until the next retry; 0 while a retry runs."""
        events, now = self.group.unacked.values(), self._loop.time()
        if any(it.holder and it.failures for it in events):
            return 0.0
        return min((it.due_at - now for it in events if it.due_at is not None and it.due_at > now), default=math.inf)

    def skip(self, seconds: float) -> None:
        """Move the retries `seconds` closer, in a test."""
        if self.group.due_at < math.inf:
            self.group.shorten_backoffs(seconds)
            self.wake()

    def on_new_events(self) -> None:
        """Note that the events after `tail.examined` may match the pattern, and serve the waiting pulls."""
        self._follow_tail()
        self._is_caught_up = False
        self.wake()

    def save_cursor(self) -> None:
        """Store the cursor soon, if it has moved."""
        self._follow_tail()
        if self._saved_cursor != self.position.cursor:
            self._save_soon()

    def is_stopped_at_end(self) -> bool:
        """Return whether the group has no consumer and is caught up."""
        return self._is_caught_up and not self._consumers

    def _follow_tail(self) -> None:
        """Move the cursor of a caught-up group over the events that the tail has found not to match.

        The `StreamTail` examines new events once for all groups of the stream. A caught-up group's cursor therefore
        lags until this call, which must precede each use of the cursor. The tail calls `on_new_events` when an event
        may match, and the group then scans the log itself.
        """
        if self._is_caught_up:
            self.position.cursor = max(self.position.cursor, self._tail.examined)

    # -- consumers

    @property
    def has_consumers(self) -> bool:
        """Whether a consumer has pulled within `consumers.timeout_s`, and has not left."""
        return bool(self._consumers)

    @property
    def is_finished(self) -> bool:
        """Whether the group has no unread event, unacknowledged event or dead letter."""
        self._follow_tail()
        return not self._has_unread and not self.group.unacked and not self.dead_letters.sequences()

    async def pull(self, pull: PullEvents) -> PulledEvents:
        """Serve a pull: wait for events, persist their assignment, and return them with their attempt numbers.

        A pull with a new number ends the consumer's earlier pull, and waits for events unless its `count` is 0. A
        repeated number never waits: it gets those events of that pull that the consumer still holds.
        """
        began = self._loop.time()
        if pull.consumer not in self._consumers and len(self._consumers) >= self._settings.group_consumers_max:
            raise Overloaded(f"group {self.name} has {len(self._consumers)} consumers (consumers.group_consumers_max)")
        if (consumer := self._consumers.get(pull.consumer)) is None:
            member = self._kernel.view().members.get(pull.consumer.partition("/")[0])
            consumer = self._consumers[pull.consumer] = _Consumer(generation=member.generation if member else 0)
        runs = self.group.runs_of(pull.consumer, pull.number)  # a retried pull gets the same events
        self._schedule_heartbeat()
        consumer.silent_beats = 0
        if pull.number > consumer.number:
            consumer.number, consumer.stands = pull.number, False
            self._complete_pull(pull.consumer, [])
            for event in self.group.held_by(pull.consumer):
                if event.pull < pull.number and event.pull not in pull.holding:  # the reply to that pull was lost
                    self.group.give_back(event)
                    self.wake()
            if pull.count and not runs:
                runs = await self._wait(pull, consumer)
        waited_s = self._loop.time() - began
        if runs:
            await self._load([event for run in runs for event in run])
            # A suspected poison message is always delivered alone, so only the first event can be one.
            suspect = self.group.holding(pull.consumer, runs[0][0].sequence, pull.number)
            if suspect is not None and suspect.crashes >= self._settings.crashes_max:
                self.group.give_back(suspect)
                self._dead_letter(suspect, f"{suspect.crashes} consumers vanished while they held the event", "")
            await self.save()
            runs = [[it for it in run if self.group.holding(pull.consumer, it.sequence, pull.number)] for run in runs]
        return {
            "events": msgspec.msgpack.encode([self._events[event.sequence] for run in runs for event in run]),
            "runs": [[event.attempts for event in run] for run in runs if run],
            "beat_s": self._heartbeat_s,
            "waited_s": waited_s,
        }

    async def settle(self, report: SettleEvents) -> None:
        """Apply a consumer's outcomes.

        - `handled`: the event is removed, even if the consumer has lost it meanwhile. Every other outcome counts only
          while the consumer holds the event from that pull.
        - `unbegun`: the event is given back, and the delivery counts as no attempt.
        - `interrupted`: the event is delivered again, without using a retry.
        - `crashed`: likewise, but it counts towards the isolation of a poison message.
        - `failed`: the event is retried after a backoff, and becomes a dead letter after the last retry. A purged event
          is only released, and `_drop_removed` then forgets it.
        """
        group = self.group
        failed = (group.unacked.get(each.sequence) for each in report.outcomes if each.kind == "failed")
        await self._load(list(filter(None, failed)))
        for sequence, pull, kind, error, traceback in report.outcomes:
            if kind == "handled" and sequence in group.unacked:
                self.position.handled += 1
                self._remove(group.unacked[sequence])
            elif (event := group.holding(report.consumer, sequence, pull)) is None:
                continue
            elif kind == "unbegun":
                group.give_back(event)
            elif kind == "crashed":
                event.crashes += 1
                group.release(event)
            elif kind == "interrupted" or (sequence <= self._leader.replica.metadata.purged and not event.is_revived):
                group.release(event)
            elif event.failures < report.retries:
                backoff_s = Backoff(report.backoff_s, self._settings.backoff_max_s).delay_s(event.failures + 1)
                event.failures += 1
                group.release(event, self._loop.time() + (report.backoff_s if report.is_pause_requested else backoff_s))
            else:
                self._dead_letter(event, error, traceback)
        if report.leave:
            self._consumers.pop(report.consumer, None)
            self._is_caught_up |= self.position.cursor >= self._leader.last
            self._complete_pull(report.consumer, [])
            for event in group.held_by(report.consumer):
                group.give_back(event)
        await self.save()

    def expire_consumers(self) -> None:
        """Release the events of consumers that are silent, or whose member has died or restarted."""
        members = self._kernel.view().members
        for name, consumer in list(self._consumers.items()):
            # A client's id has an empty generation. The appended string covers an id without any slash.
            node, generation, *_ = *name.split("/"), ""
            member = members.get(node) if generation.isdecimal() else None
            # A member that is wrongly declared dead goes on, so its next pull makes it a consumer again.
            # The tuples compare as: the member has a later generation, or it has the same one and is dead or has left.
            is_gone = member is not None and (
                (member.generation, member.status in ("dead", "left"))
                > (max(int(generation), consumer.generation), False)
            )
            if not is_gone and consumer.silent_beats <= _HEARTBEATS_PER_TIMEOUT:
                continue
            del self._consumers[name]
            self._complete_pull(name, [])
            for event in self.group.held_by(name):
                event.crashes += 1
                self.group.release(event)
            self._warn("lost a consumer", f"{_name_of(name)} has vanished; {len(self._consumers)} remain")
            self._save_soon()

    # -- operators

    async def load_unacked(self) -> None:
        """Bring every unacknowledged event into memory."""
        while unread := [event for event in self.group.unacked.values() if event.sequence not in self._events]:
            await self._load(unread)

    def note_wider(self, pattern: str, since: float) -> None:
        """Store that a consumer has waited with a wider pattern since a time, so that `redefine` goes back to it."""
        position = self.position
        # Before `position.since`, the group has read another pattern, which may have included the added subjects.
        since = max(since, position.since or 0.0)
        if position.wider is None or position.wider[0] != pattern or since < position.wider[1]:
            position.wider = pattern, since
            self._save_soon()

    async def redefine(self, pattern: str, ordered_by: str) -> None:
        """Change the pattern and the ordering field from the group's position on.

        Unacknowledged events outside the new pattern are removed. For a pattern with which a consumer has waited, the
        group also reads the events of the added subjects that it has passed meanwhile.
        """
        group, position = self.group, self.position
        first_passed = sys.maxsize
        if position.wider is not None and position.wider[0] == pattern:
            page = await self._leader.read(1, since=position.wider[1], limit=1)
            first_passed = page.events[0].sequence if page.events else page.next
        await self.load_unacked()
        if pattern != position.pattern:
            self._follow_tail()
            if first_passed <= position.cursor:
                position.passed.append(PassedRange(pattern, position.pattern, first_passed - 1, position.cursor))
            position.wider = None
            self.former_pattern = position.pattern
            position.since = self._kernel.wall()
            for consumer in list(self._waiting):
                self._complete_pull(consumer, [])
            outside = [it for it in group.unacked.values() if not overlap(pattern, self._events[it.sequence].subject)]
            for event in outside:
                event.is_revived = False  # its dead letter stays
                self._remove(event)
        self.on_new_events()
        position.pattern, position.ordered_by = pattern, ordered_by
        self._tail.add(self)
        group.rekey({sequence: order_key(self._events[sequence], ordered_by) for sequence in group.unacked})
        await self.save()
        text = f"group {self.name} of stream {self._leader.name} reads {pattern} with ordered_by={ordered_by or None}"
        self._kernel.journal.write("stream", self._leader.name, text)

    def retriable(self, sequences: list[int]) -> list[int]:
        """Return those dead letters whose payload exists, and warn of the others."""
        if lost := self.dead_letters.without_payload(sequences, self._leader.first):
            cause = f"retention has removed the payload of {len(lost)}, such as {min(lost)}; see `fdn stream dead drop`"
            self._warn("cannot retry dead letters", cause)
        return [it for it in sequences if it not in lost]

    def resolve(self, sequences: list[int], *, retry: bool) -> None:
        """Drop dead letters, or deliver them again with fresh retries. The stream's next batch commits that."""
        for sequence in sequences:
            if retry:
                self.dead_letters.revive(sequence)
            else:
                self.dead_letters.drop(sequence)
        self.dead_letters.is_full = False
        self.wake()
        self._write()

    async def measure_lag(self) -> None:
        """Look up when the oldest unfinished event was stored, for `lag_s` in `describe`."""
        self._follow_tail()
        waiting = (it.sequence for it in self.group.unacked.values() if not it.is_revived)
        sequence = max(min((*waiting, self._first_unread)), self._leader.first)
        if self._oldest_event is None or self._oldest_event[0] != sequence:
            event = self._events.get(sequence) or next(iter((await self._leader.read(sequence, limit=1)).events), None)
            self._oldest_event = None if event is None else (sequence, event.time)

    def describe(self) -> dict[str, Any]:
        """Return the group's description for `fdn.stream.groups`."""
        self._follow_tail()
        self._drop_removed()
        position, unacked = self.position, self.group.unacked
        row = self._leader.replica.metadata
        # The events after the cursor that retention has already removed.
        skipped = max(0, row.count(position.cursor, self._leader.first - 1))
        lag = len(unacked) + row.count(position.cursor, self._leader.last) - skipped
        lag += sum(row.count(it.cursor, it.last) for it in position.passed)
        age_s = self._kernel.wall() - self._oldest_event[1] if self._oldest_event else 0.0
        problems = {
            "no consumer runs": lag and not self._consumers,
            "dead letters fill consumers.dead_bytes_max": self.dead_letters.is_full,
            "unacknowledged events fill consumers.unacked_max or unacked_bytes_max": self._is_full,
        }
        return {
            "stream": self._leader.name,
            "group": self.name,
            "pattern": position.pattern,
            "ordered_by": position.ordered_by,
            "consumers": sorted(map(_name_of, self._consumers)),
            "position": min((*unacked, self._first_unread)) - 1,
            "lag": lag,
            "lag_s": round(max(0.0, age_s), 3) if lag else 0.0,
            "running": sum(bool(each.holder) for each in unacked.values()),
            "retrying": sum(each.due_at is not None for each in unacked.values()),
            "handled": position.handled,
            "redelivered": position.redelivered,
            "dead": len(self.dead_letters.sequences()),
            "expired": position.expired + skipped,
            "problem": next(filter(problems.get, problems), ""),
        }

    # -- serving

    @property
    def _first_unread(self) -> int:
        return min([self.position.cursor, *(it.cursor for it in self.position.passed)]) + 1

    @property
    def _has_unread(self) -> bool:
        return self.position.cursor < self._leader.last or bool(self.position.passed)

    @property
    def _is_full(self) -> bool:
        limits = self._settings
        return len(self.group.unacked) >= limits.unacked_max or self.group.size >= limits.unacked_bytes_max

    async def _wait(self, pull: PullEvents, consumer: _Consumer) -> _Runs:
        """Wait until `_serve` assigns events to a pull. Return no runs if the poll times out."""
        reply: asyncio.Future[_Runs] = self._loop.create_future()
        self._waiting[pull.consumer] = pull, reply
        consumer.stands = pull.stands and not self.group.unacked
        self.wake()
        try:
            await asyncio.wait([reply], timeout=LONG_POLL_S if consumer.stands else min(POLL_S, 2 * self._heartbeat_s))
        finally:
            if consumer.number == pull.number:
                consumer.stands = False
            self._schedule_heartbeat()
            if not reply.done():
                self._complete_pull(pull.consumer, [])
        return reply.result()

    def _complete_pull(self, consumer: str, runs: _Runs) -> None:
        """Complete a consumer's waiting pull with `runs`, if it has one."""
        if consumer in self._waiting:
            self._waiting.pop(consumer)[1].set_result(runs)

    async def _serve(self) -> None:
        """Assign events to the waiting pulls, oldest pull first, and scan the log when no event is ready."""
        group, bytes_max = self.group, min(_PULL_BYTES_MAX, reply_bytes_max(self._kernel))
        while pull := next((it for it, _ in self._waiting.values() if not group.is_isolated(it.consumer)), None):
            self._follow_tail()
            self._drop_removed()
            backlog = len(group.unacked) + self._leader.replica.metadata.count(self.position.cursor, self._leader.last)
            count = min(pull.count, backlog // len(self._waiting) + 1)  # waiting consumers share a burst
            count = min(count, bytes_max // _EVENT_BYTES)
            if runs := group.take(pull.consumer, pull.number, count, bytes_max, self._loop.time()):
                self._complete_pull(pull.consumer, runs)
            elif self._has_unread and not self._is_full:
                try:
                    await self._scan(count)
                except Exception as error:
                    while self._waiting:
                        # This is the future of a waiting pull.
                        self._waiting.popitem()[1][1].set_exception(error)
            else:
                self._is_caught_up = self.position.cursor >= self._leader.last
                cancel(self._backoff_timer)
                if group.due_at < math.inf:
                    # The extra millisecond makes sure that the backoff has ended when the timer fires.
                    self._backoff_timer = self._loop.call_at(group.due_at + 1e-3, self.wake)
                return

    async def _scan(self, count: int) -> None:
        """Read one page of the log, admit up to `count` matching events, and advance the cursor.

        A range that the group has passed comes first, with its own cursor. `count` is at least `_SCAN_EVENTS_MIN`.
        """
        position, count = self.position, max(count, _SCAN_EVENTS_MIN)
        passed = position.passed[0] if position.passed else None
        reader, last = (position, sys.maxsize) if passed is None else (passed, passed.last)
        self._is_caught_up = False
        page = await self._leader.read(reader.cursor + 1, limit=max(count, _PAGE_EVENTS_MIN))
        begin = page.events[0].sequence if page.events else page.next
        if (missed := self._leader.replica.metadata.count(reader.cursor, min(begin - 1, last))) > 0:
            self._count_expired(missed)
        reader.cursor = min(page.next - 1, last)
        wanted = {subject for subject in {event.subject for event in page.events} if overlap(position.pattern, subject)}
        if passed is not None:
            wanted = {it for it in wanted if overlap(passed.pattern, it) and not overlap(passed.former, it)}
            self._oldest = min(self._oldest, begin)
        for admitted, event in enumerate(it for it in page.events if it.subject in wanted and it.sequence <= last):
            if admitted == count or self._is_full:
                reader.cursor = event.sequence - 1
                break
            self._cache_event(event)
            if position.ordered_by and not self._has_seen_field:
                self._has_seen_field = has_field(event, position.ordered_by)
                if not self._has_seen_field:
                    self._warn("may be ordered by a wrong name", f"no event has had the field {position.ordered_by}")
            self.group.admit(UnackedEvent(event.sequence, order_key(event, position.ordered_by), len(event.body)))
        if reader.cursor == last:
            del position.passed[0]
        if not wanted:
            await asyncio.sleep(0)

    async def _load(self, events: list[UnackedEvent]) -> None:
        """Bring the payloads into memory. An event that retention has removed counts as expired."""
        unacked = self.group.unacked
        for event in events:
            if event.sequence in self._events or event.sequence not in unacked:
                continue
            if event.is_revived and (kept := self.dead_letters.get(event.sequence).event):
                self._cache_event(kept)
                continue
            page = await self._leader.read(event.sequence, limit=_SCAN_EVENTS_MIN)
            for found in page.events:
                if found.sequence in unacked:
                    self._cache_event(found)
            self._check_open()
            if event.sequence not in self._events and unacked.get(event.sequence) is event:
                # The event is committed and retained, but the leader's own disk does not hold it yet.
                if page.first <= event.sequence <= page.last:
                    raise Unreachable(f"the leader of stream {self._leader.name} waits for its disk", hint="try again")
                self._remove(event)
                self._count_expired(1)

    def _drop_removed(self) -> None:
        """Forget the waiting events that a purge or retention has removed. A running event still orders its key.

        A failed event keeps its retries after retention, as long as this leader has its payload.
        """
        if (first := self._leader.first) > self._oldest:
            logged = [event for event in self.group.unacked.values() if not event.is_revived]
            purged = self._leader.replica.metadata.purged
            retried = {it for it in logged if it.failures and it.sequence > purged and it.sequence in self._events}
            if removed := [it for it in logged if it.sequence < first and not it.holder and it not in retried]:
                for event in removed:
                    self._remove(event)
                self._count_expired(len(removed))
                self._save_soon()
            kept = (event.sequence for event in logged if event.sequence in self.group.unacked)
            self._oldest = min(kept, default=self.position.cursor + 1)

    def _cache_event(self, event: StoredEvent) -> None:
        # a copy, so that the body does not keep its whole batch alive
        self._events[event.sequence] = msgspec.structs.replace(event, body=event.body.copy())

    def _remove(self, event: UnackedEvent) -> None:
        self.group.remove(event)
        self._events.pop(event.sequence, None)
        if event.is_revived:
            self.dead_letters.drop(event.sequence)

    def _dead_letter(self, event: UnackedEvent, error: str, traceback: str) -> None:
        """Turn an event into a dead letter. If the dead letters are at their limit, retry the event later instead."""
        stored = self._events[event.sequence]
        # The letter's `at`, `attempts`, `consumer`, `error` and `traceback`.
        history = self._kernel.wall(), event.attempts, _name_of(event.holder), error, traceback
        letter = DeadLetter(event.sequence, stored.subject, *history, event.key, event.size, stored)
        if not self.dead_letters.add(letter):
            self.group.release(event, self._loop.time() + self._settings.backoff_max_s)
            self._warn("has no room for dead letters", "retry or drop some, or raise consumers.dead_bytes_max")
        else:
            event.is_revived = False  # so that `_remove` keeps the new dead letter
            self._remove(event)
            self._warn("has new dead letters", f"event {event.sequence}: {error}; see `fdn stream dead ls`")

    def _count_expired(self, count: int) -> None:
        self.position.expired += count
        self._warn("has missed events", f"retention removed up to {count} before they were handled")

    def _on_heartbeat(self) -> None:
        """Count one silent heartbeat interval for each consumer, expire the silent ones, and save the cursor."""
        self._heartbeat_timer = None
        for consumer in self._consumers.values():
            consumer.silent_beats += not consumer.stands
        self.expire_consumers()
        self.save_cursor()
        if not all(it.stands for it in self._consumers.values()):
            self._schedule_heartbeat()

    def _schedule_heartbeat(self) -> None:
        if self._heartbeat_timer is None and not self._is_closed:
            self._heartbeat_timer = self._loop.call_later(self._heartbeat_s, self._on_heartbeat)

    def _save_soon(self) -> None:
        self.wake()
        with contextlib.suppress(Error):  # the next write includes these changes
            self._write()

    def _write(self) -> "asyncio.Future[None]":
        self._check_open()
        self._follow_tail()
        self._saved_cursor = self.position.cursor
        return self._store.save(self.name, self.group, self._loop.time(), self._kernel.wall())

    def _check_open(self) -> None:
        if self._is_removed:
            raise NotFound(f"group {self.name} of stream {self._leader.name} was removed")
        if self._is_closed:
            raise NotLeader(f"this node has stopped coordinating {self._label}")

    def _warn(self, what: str, cause: str) -> None:
        """Log and journal a warning, at most once per `_WARNING_INTERVAL_S` for each `what`."""
        if self._loop.time() >= self._warned_at.get(what, -math.inf) + _WARNING_INTERVAL_S:
            self._warned_at[what] = self._loop.time()
            text = f"{self._label} {what}"
            _log.warning("%s: %s", text, cause, extra={"stream": self._leader.name, "group": self.name})
            self._kernel.journal.write("stream", self._leader.name, text, cause=cause, level="warning")


def _name_of(consumer: str) -> str:
    """Return the display name in a consumer id: a member's node name, or a client's host and process."""
    node, generation, *_ = *consumer.split("/"), ""
    return node.rpartition("-")[0] if generation else node
