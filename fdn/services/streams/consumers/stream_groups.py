"""The handlers of consumers', readers' and operators' requests on the leader of one stream.

`ConsumersPart` creates one `StreamGroups` for each stream that the node leads. It has one `GroupCoordinator` for each
durable group. A request's field `order` is its request id, under which the leader stores the reply for a retry.
"""

import asyncio
import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from fdn.errors import BadRequest, Conflict, NotFound, Overloaded
from fdn.messages.subject_matching import valid_pattern, valid_queue
from fdn.runtime.control.request_dispatch import responds_to
from fdn.services.streams.consumers.dead_letters import DeadLetter
from fdn.services.streams.consumers.durable_group import DurableGroup, GroupPosition
from fdn.services.streams.consumers.event import mentions
from fdn.services.streams.consumers.group_coordinator import GroupCoordinator, reply_bytes_max
from fdn.services.streams.consumers.group_problems import GroupWatch
from fdn.services.streams.consumers.group_store import GroupStore
from fdn.services.streams.consumers.other_streams import start_elsewhere
from fdn.services.streams.consumers.requests import (
    POLL_S,
    DeleteGroup,
    DropDeadLetters,
    FindGroup,
    FoundGroup,
    GroupQuery,
    JoinGroup,
    ListDeadLetters,
    ListGroups,
    PulledEvents,
    PullEvents,
    ReadEvents,
    ReadPage,
    RetryDeadLetters,
    SettleEvents,
    ShowDeadLetter,
    UpdateGroup,
)
from fdn.services.streams.consumers.tail import StreamTail
from fdn.services.streams.part import StreamsPart
from fdn.values.wildcards import includes, overlap
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.services.streams.stream_leader import StreamLeader

__all__ = ("StreamGroups",)


class StreamGroups:
    """The groups of one stream, for the duration of one leadership."""

    def __init__(self, leader: "StreamLeader", kernel: "Kernel") -> None:
        self._leader, self._kernel = leader, kernel
        self._settings = kernel.settings.section("consumers")
        self._store = store = GroupStore(leader, self._settings.dead_bytes_max)
        groups = store.restore(kernel.loop.time(), kernel.wall())
        self._tail = tail = StreamTail(kernel.loop, leader.last)
        self.coordinators = {
            name: GroupCoordinator(name, group, leader, store, tail, kernel) for name, group in groups.items()
        }
        self._began = kernel.loop.time()
        self._watches: dict[GroupCoordinator, GroupWatch] = {}
        leader.on_commit.append(tail.on_commit)

    def close(self) -> None:
        """End the groups' activity."""
        for coordinator in self.coordinators.values():
            coordinator.close()

    def problems(self) -> Iterator[Problem]:
        """Sample each group's counters, and yield its current problems."""
        now, wall = self._kernel.loop.time(), self._kernel.wall()
        self._watches = {
            coordinator: self._watches.get(coordinator) or GroupWatch(self._began, coordinator.expired_at_start)
            for coordinator in self.coordinators.values()
        }
        for coordinator, watch in self._watches.items():
            letters = coordinator.dead_letters
            yield from watch.problems(coordinator.describe(), letters.sequences(), letters.get, now, wall)

    @responds_to(PullEvents)
    async def _pull(self, pull: PullEvents) -> PulledEvents:
        return await self._coordinator_for(pull).pull(pull)

    @responds_to(SettleEvents)
    async def _settle(self, report: SettleEvents) -> None:
        await self._coordinator_for(report).settle(report)

    @responds_to(ListGroups)
    async def _list(self, query: ListGroups) -> list[dict[str, Any]]:
        coordinators = self._selected(query)
        for coordinator in coordinators:
            await coordinator.measure_lag()
        return [coordinator.describe() for coordinator in coordinators]

    @responds_to(DeleteGroup)
    async def _delete(self, query: DeleteGroup) -> None:
        self._coordinator(query.group).close(is_removed=True)
        del self.coordinators[query.group]
        self._store_reply(query.order, None)
        await asyncio.shield(self._store.delete(query.group))

    def _store_reply(self, request_id: str, reply: Any) -> None:
        """Store the reply to an idempotent request under its request id, if it has one.

        The caller must write the request's effect before its next `await`, so that the reply and the effect share a
        batch.
        """
        if request_id:
            self._leader.write(self._leader.request_replies.store(request_id, msgspec.msgpack.encode(reply)))

    def _selected(self, query: GroupQuery) -> list[GroupCoordinator]:
        return [self._coordinator(name) for name in ([query.group] if query.group else sorted(self.coordinators))]

    def _coordinator(self, name: str) -> GroupCoordinator:
        if name not in self.coordinators:
            hint = "`fdn stream consumer ls` lists the groups"
            raise NotFound(f"stream {self._leader.name} has no durable group {name[:200]!r}", hint=hint)
        return self.coordinators[name]

    def _coordinator_for(self, request: PullEvents | SettleEvents) -> GroupCoordinator:
        """Return the coordinator of a consumer's group.

        Raise `NotFound` if the group is removed, or has a new pattern.
        """
        # the pattern is compared below, because the caller's permission covers only the request's pattern
        coordinator = self.coordinators.get(request.group)
        if coordinator is None or coordinator.position.id != request.id:
            raise NotFound(f"group {request.group[:200]} of stream {self._leader.name} was removed")
        # After a change of the pattern, a consumer with the former one may still report its outcomes.
        is_last_report = isinstance(request, SettleEvents) and request.pattern == coordinator.former_pattern
        if coordinator.position.pattern != request.pattern and not is_last_report:
            conflict = self._conflict(coordinator, request.pattern[:300], coordinator.position.ordered_by)
            raise NotFound(conflict.message, hint=conflict.hint, changed=True)
        return coordinator

    def _conflict(self, coordinator: GroupCoordinator, pattern: str, ordered_by: str) -> Conflict:
        position, stream = coordinator.position, self._leader.name
        update = (
            f"fdn stream consumer update {stream} {coordinator.name} --pattern '{pattern}' --ordered-by '{ordered_by}'"
        )
        return Conflict(
            f"durable group {coordinator.name} of stream {stream} reads {position.pattern!r} with "
            f"ordered_by={position.ordered_by or None!r}, not {pattern!r} with {ordered_by or None!r}",
            hint=f"choose another name, or keep the group's position and change it with `{update}`",
        )

    @responds_to(UpdateGroup)
    async def _update(self, update: UpdateGroup) -> dict[str, Any]:
        coordinator = self._coordinator(update.group)
        await coordinator.load_unacked()
        pattern = coordinator.position.pattern if update.pattern is None else valid_pattern(update.pattern)
        if not any(overlap(pattern, each) for each in self._leader.replica.metadata.policy.subjects):
            hint = f"the stream stores {', '.join(self._leader.replica.metadata.policy.subjects)}"
            raise BadRequest(f"no subject of stream {self._leader.name} matches {pattern!r}", hint=hint)
        ordered_by = coordinator.position.ordered_by if update.ordered_by is None else update.ordered_by
        self._store_reply(update.order, coordinator.describe() | {"pattern": pattern, "ordered_by": ordered_by})
        await coordinator.redefine(pattern, ordered_by)
        return coordinator.describe()

    @responds_to(ReadEvents)
    async def _read(self, query: ReadEvents) -> ReadPage:
        pattern, words = valid_pattern(query.pattern), set(query.about)
        page = await self._leader.read(query.start, since=query.since, pattern=pattern, wait_s=POLL_S * query.wait)
        found = [it for it in page.events if mentions(it, words)] if words else page.events
        # Halve the page until it fits into a reply. The reader continues at `next`.
        while len(events := msgspec.msgpack.encode(found)) > reply_bytes_max(self._kernel) and len(found) > 1:
            found = found[: len(found) // 2]
            page.next = found[-1].sequence + 1
        return {"events": events, "next": page.next, "first": page.first, "last": page.last, "uid": self._leader.uid}

    @responds_to(FindGroup)
    async def _find(self, query: FindGroup) -> FoundGroup | None:
        coordinator = self.coordinators.get(query.group)
        if coordinator is None or coordinator.position.pattern != query.pattern:
            return None
        return {"since": coordinator.position.since, "is_finished": coordinator.is_finished}

    async def _start_of(self, join: JoinGroup) -> tuple[int, float]:
        """Return the cursor and the start time of a group that is new in this stream.

        A group that exists in another stream is not new, and keeps its start, unless an operator has removed it here.
        """
        leader = self._leader
        # `join.since` is None for the stream's end, 0 for its beginning, and otherwise a time.
        cursor = leader.last if join.since is None else None
        since = math.nextafter(self._kernel.wall(), math.inf) if join.since is None else join.since
        if since and join.group not in self._store.removed:
            earlier = await start_elsewhere(await self._kernel.load(StreamsPart), join)
            if earlier is not None and earlier < since:
                cursor, since = None, earlier
        if not since:
            cursor = leader.first - 1
        elif cursor is None:
            page = await leader.read(1, since=since, limit=1)
            cursor = (page.events[0].sequence if page.events else page.next) - 1
        return cursor, since

    @responds_to(JoinGroup)
    async def _join(self, join: JoinGroup) -> int:
        """Create a group unless it exists, check or adapt its definition, and return its id once it is stored."""
        leader, name = self._leader, valid_queue(join.group)
        if not name:
            raise BadRequest("the group has no name", hint="pass `group`")
        cursor, since = (0, 0.0) if name in self.coordinators else await self._start_of(join)
        if name not in self.coordinators:
            if len(self.coordinators) >= self._settings.groups_max:
                hint = "remove unused groups with `fdn stream consumer rm`"
                raise Overloaded(
                    f"stream {leader.name} has {len(self.coordinators)} groups (consumers.groups_max)", hint=hint
                )
            position = GroupPosition(
                pattern=valid_pattern(join.pattern),
                ordered_by=join.ordered_by,
                id=self._kernel.rng.getrandbits(52),
                cursor=cursor,
                since=since,
            )
            group = DurableGroup(position, (), 0.0)
            self.coordinators[name] = GroupCoordinator(name, group, leader, self._store, self._tail, self._kernel)
        coordinator = self.coordinators[name]
        if (coordinator.position.pattern, coordinator.position.ordered_by) != (join.pattern, join.ordered_by):
            may_adapt = join.adapt and includes(valid_pattern(join.pattern), coordinator.position.pattern)
            if may_adapt and join.pattern != coordinator.position.pattern:
                coordinator.note_wider(join.pattern, join.declared_at or self._kernel.wall())
            if not may_adapt or coordinator.has_consumers:
                raise self._conflict(coordinator, join.pattern, join.ordered_by)
            await coordinator.redefine(join.pattern, join.ordered_by)
        await coordinator.save()
        return coordinator.position.id

    @responds_to(ListDeadLetters)
    async def _list_letters(self, query: ListDeadLetters) -> dict[str, Any]:
        letters = self._letters(query)
        total, end = len(letters), query.offset + query.limit
        if query.newest:  # a group dead-letters its events roughly in order, so the last ones of each group suffice
            coordinators = self._selected(query)
            letters = [
                (coordinator.name, each)
                for coordinator in coordinators
                for each in _dead_sequences(coordinator, query)[-end:]
            ]
            letters.sort(key=lambda each: (self._letter(*each).at, each[1]), reverse=True)
        return {"total": total, "letters": [self._describe_letter(*each) for each in letters[query.offset : end]]}

    @responds_to(ShowDeadLetter)
    async def _show_letter(self, query: ShowDeadLetter) -> dict[str, Any]:
        place = self._letters(query, needs_one=True)[0]
        row, letter = self._describe_letter(*place), self._letter(*place)
        found = [letter.event] if letter.event else (await self._leader.read(letter.sequence, limit=1)).events
        event = msgspec.msgpack.encode([each for each in found if each.sequence == letter.sequence])
        return {**row, "traceback": letter.traceback, "event": event}

    @responds_to(RetryDeadLetters, DropDeadLetters)
    async def _resolve_letters(self, query: RetryDeadLetters | DropDeadLetters) -> int:
        if query.sequence:
            self._letters(query, needs_one=True)
        count, is_retry = 0, isinstance(query, RetryDeadLetters)
        for coordinator in self._selected(query):
            sequences = _dead_sequences(coordinator, query)
            if sequences := coordinator.retriable(sequences) if is_retry else sequences:
                coordinator.resolve(sequences, retry=is_retry)
                count += len(sequences)
        self._store_reply(query.order, count)
        # An empty write waits until the changes above are committed.
        await self._leader.write({})
        return count

    def _letters(self, query: GroupQuery, *, needs_one: bool = False) -> list[tuple[str, int]]:
        """Return the group and the sequence number of each selected dead letter."""
        letters = [
            (coordinator.name, each)
            for coordinator in self._selected(query)
            for each in _dead_sequences(coordinator, query)
        ]
        if needs_one and not letters:
            hint = "`fdn stream dead ls` lists the dead letters"
            raise NotFound(f"event {query.sequence} of stream {self._leader.name} is not a dead letter", hint=hint)
        return letters

    def _letter(self, group: str, sequence: int) -> DeadLetter:
        return self.coordinators[group].dead_letters.get(sequence)

    def _describe_letter(self, group: str, sequence: int) -> dict[str, Any]:
        stream, letter = self._leader.name, self._letter(group, sequence)
        fields = {
            name: getattr(letter, name) for name in ("sequence", "subject", "at", "attempts", "consumer", "error")
        }
        return {"id": f"{stream}/{group}/{sequence}", "stream": stream, "group": group, **fields}


def _dead_sequences(coordinator: GroupCoordinator, query: GroupQuery) -> list[int]:
    return [each for each in coordinator.dead_letters.sequences() if query.sequence in (0, each)]
