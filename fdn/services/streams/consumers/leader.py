"""The handlers of consumers', readers' and operators' requests on the leader of one stream.

`ConsumersPart` creates one `LedGroups` for each stream that the node leads. It has one `GroupHost` for each durable
group.
"""

import asyncio
import functools
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from fdn.errors import BadRequest, Conflict, NotFound, Overloaded
from fdn.messages.subjects import valid_pattern, valid_queue
from fdn.problems import Problem
from fdn.runtime.control.responding import answers
from fdn.services.log.records import includes, overlap
from fdn.services.streams.consumers.backlogs import GroupWatch
from fdn.services.streams.consumers.event import mentions
from fdn.services.streams.consumers.group import DurableGroup, GroupPosition
from fdn.services.streams.consumers.host import GroupHost, answer_bytes_max
from fdn.services.streams.consumers.requests import (
    POLL_S,
    DeleteGroup,
    DropDeadLetters,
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
from fdn.services.streams.consumers.store import GroupStore
from fdn.services.streams.consumers.tail import StreamTail

if TYPE_CHECKING:
    from fdn.kernel import Kernel
    from fdn.services.streams.led import LedStream

__all__ = ("LedGroups",)


class LedGroups:
    """The groups of one stream, for the duration of one leadership."""

    def __init__(self, led: "LedStream", kernel: "Kernel") -> None:
        self._led, self._kernel = led, kernel
        self._settings = kernel.settings.section("consumers")
        self._store = store = GroupStore(led, self._settings.dead_bytes_max)
        groups = store.restore(kernel.loop.time())
        self._tail = tail = StreamTail(kernel.loop, led.last)
        self.hosts = {name: GroupHost(name, group, led, store, tail, kernel) for name, group in groups.items()}
        self._began = kernel.loop.time()
        self._watches: dict[GroupHost, GroupWatch] = {}
        led.on_commit.append(tail.on_commit)

    def close(self) -> None:
        """End the groups' activity."""
        for host in self.hosts.values():
            host.close()

    def problems(self) -> Iterator[Problem]:
        """Sample each group's counters, and yield its current problems."""
        now, wall = self._kernel.loop.time(), self._kernel.wall()
        self._watches = {host: self._watches.get(host) or GroupWatch(self._began) for host in self.hosts.values()}
        for host, watch in self._watches.items():
            letter = functools.partial(self._store.letter, host.name)
            yield from watch.problems(host.describe(), host.dead_sequences(), letter, now, wall)

    @answers(PullEvents)
    async def _pull(self, pull: PullEvents) -> PulledEvents:
        return await self._joined(pull).pull(pull)

    @answers(SettleEvents)
    async def _settle(self, report: SettleEvents) -> None:
        await self._joined(report).settle(report)

    @answers(ListGroups)
    async def _list(self, query: ListGroups) -> list[dict[str, Any]]:
        hosts = self._selected(query)
        for host in hosts:
            await host.measure_lag()
        return [host.describe() for host in hosts]

    @answers(DeleteGroup)
    async def _delete(self, query: DeleteGroup) -> None:
        self._host(query.group).close()
        del self.hosts[query.group]
        self._keep(query.order, None)
        await asyncio.shield(self._store.delete(query.group))

    def _keep(self, order: str, answer: Any) -> None:
        """Store the reply to an idempotent request under its request id, if it has one.

        The caller must write the request's effect before its next `await`, so that the reply and the effect share a
        batch.
        """
        if order:
            self._led.write(self._led.orders.keep(order, msgspec.msgpack.encode(answer)))

    def _selected(self, query: GroupQuery) -> list[GroupHost]:
        return [self._host(name) for name in ([query.group] if query.group else sorted(self.hosts))]

    def _host(self, name: str) -> GroupHost:
        if name not in self.hosts:
            hint = "`fdn stream consumer ls` lists the groups"
            raise NotFound(f"stream {self._led.name} has no durable group {name[:200]!r}", hint=hint)
        return self.hosts[name]

    def _joined(self, request: PullEvents | SettleEvents) -> GroupHost:
        """Return the coordinator of a consumer's group.

        Raise `NotFound` if the group is removed, or has a new pattern.
        """
        # the pattern is compared below, because the caller's permission covers only the request's pattern
        host = self.hosts.get(request.group)
        if host is None or host.position.id != request.id:
            raise NotFound(f"group {request.group[:200]} of stream {self._led.name} was removed")
        is_last_report = isinstance(request, SettleEvents) and request.pattern == host.former_pattern
        if host.position.pattern != request.pattern and not is_last_report:
            conflict = self._conflict(host, request.pattern[:300], host.position.ordered_by)
            raise NotFound(conflict.message, hint=conflict.hint, changed=True)
        return host

    def _conflict(self, host: GroupHost, pattern: str, ordered_by: str) -> Conflict:
        position, stream = host.position, self._led.name
        update = f"fdn stream consumer update {stream} {host.name} --pattern '{pattern}' --ordered-by '{ordered_by}'"
        return Conflict(
            f"durable group {host.name} of stream {stream} reads {position.pattern!r} with "
            f"ordered_by={position.ordered_by or None!r}, not {pattern!r} with {ordered_by or None!r}",
            hint=f"choose another name, or keep the group's position and change it with `{update}`",
        )

    @answers(UpdateGroup)
    async def _update(self, update: UpdateGroup) -> dict[str, Any]:
        host = self._host(update.group)
        await host.load_unacked()
        pattern = host.position.pattern if update.pattern is None else valid_pattern(update.pattern)
        if not any(overlap(pattern, each) for each in self._led.copy.row.policy.subjects):
            hint = f"the stream stores {', '.join(self._led.copy.row.policy.subjects)}"
            raise BadRequest(f"no subject of stream {self._led.name} matches {pattern!r}", hint=hint)
        ordered_by = host.position.ordered_by if update.ordered_by is None else update.ordered_by
        self._keep(update.order, host.describe() | {"pattern": pattern, "ordered_by": ordered_by})
        await host.redefine(pattern, ordered_by)
        return host.describe()

    @answers(ReadEvents)
    async def _read(self, query: ReadEvents) -> ReadPage:
        pattern, words = valid_pattern(query.pattern), set(query.about)
        page = await self._led.read(query.start, since=query.since, pattern=pattern, wait_s=POLL_S * query.wait)
        found = [it for it in page.events if mentions(it, words)] if words else page.events
        while len(events := msgspec.msgpack.encode(found)) > answer_bytes_max(self._kernel) and len(found) > 1:
            found = found[: len(found) // 2]
            page.next = found[-1].sequence + 1
        return {"events": events, "next": page.next, "first": page.first, "last": page.last, "uid": self._led.uid}

    @answers(JoinGroup)
    async def _join(self, join: JoinGroup) -> int:
        """Create a group unless it exists, check or adapt its definition, and return its id once it is stored."""
        led, name = self._led, valid_queue(join.group)
        if not name:
            raise BadRequest("the group has no name", hint="pass `group`")
        cursor = led.last if join.since is None else led.first - 1
        if join.since and name not in self.hosts:
            page = await led.read(1, since=join.since, limit=1)
            cursor = (page.events[0].sequence if page.events else page.next) - 1
        if name not in self.hosts:
            if len(self.hosts) >= self._settings.groups_max:
                hint = "remove unused groups with `fdn stream consumer rm`"
                raise Overloaded(f"stream {led.name} has {len(self.hosts)} groups (consumers.groups_max)", hint=hint)
            position = GroupPosition(
                valid_pattern(join.pattern), join.ordered_by, self._kernel.rng.getrandbits(52), cursor
            )
            group = DurableGroup(position, (), 0.0)
            self.hosts[name] = GroupHost(name, group, led, self._store, self._tail, self._kernel)
        host = self.hosts[name]
        if (host.position.pattern, host.position.ordered_by) != (join.pattern, join.ordered_by):
            if not join.adapt or host.has_consumers or not includes(valid_pattern(join.pattern), host.position.pattern):
                raise self._conflict(host, join.pattern, join.ordered_by)
            await host.redefine(join.pattern, join.ordered_by)
        await host.save()
        return host.position.id

    @answers(ListDeadLetters)
    async def _list_letters(self, query: ListDeadLetters) -> dict[str, Any]:
        letters = self._letters(query)
        total, end = len(letters), query.offset + query.limit
        if query.newest:  # a group dead-letters its events roughly in order, so the last ones of each group suffice
            hosts = self._selected(query)
            letters = [(host.name, each) for host in hosts for each in _dead_sequences(host, query)[-end:]]
            letters.sort(key=lambda each: (self._store.letter(*each).at, each[1]), reverse=True)
        return {"total": total, "letters": [self._row(*each) for each in letters[query.offset : end]]}

    @answers(ShowDeadLetter)
    async def _show_letter(self, query: ShowDeadLetter) -> dict[str, Any]:
        place = self._letters(query, needs_one=True)[0]
        row, letter = self._row(*place), self._store.letter(*place)
        found = [letter.event] if letter.event else (await self._led.read(letter.sequence, limit=1)).events
        event = msgspec.msgpack.encode([each for each in found if each.sequence == letter.sequence])
        return {**row, "traceback": letter.traceback, "event": event}

    @answers(RetryDeadLetters, DropDeadLetters)
    async def _resolve_letters(self, query: RetryDeadLetters | DropDeadLetters) -> int:
        count = len(self._letters(query, needs_one=bool(query.sequence)))
        for host in self._selected(query):
            if sequences := _dead_sequences(host, query):
                host.resolve(sequences, retry=isinstance(query, RetryDeadLetters))
        self._keep(query.order, count)
        await self._led.write({})
        return count

    def _letters(self, query: GroupQuery, *, needs_one: bool = False) -> list[tuple[str, int]]:
        """Return the group and the sequence number of each selected dead letter."""
        letters = [(host.name, each) for host in self._selected(query) for each in _dead_sequences(host, query)]
        if needs_one and not letters:
            hint = "`fdn stream dead ls` lists the dead letters"
            raise NotFound(f"event {query.sequence} of stream {self._led.name} is not a dead letter", hint=hint)
        return letters

    def _row(self, group: str, sequence: int) -> dict[str, Any]:
        stream, letter = self._led.name, self._store.letter(group, sequence)
        fields = {
            name: getattr(letter, name) for name in ("sequence", "subject", "at", "attempts", "consumer", "error")
        }
        return {"id": f"{stream}/{group}/{sequence}", "stream": stream, "group": group, **fields}


def _dead_sequences(host: GroupHost, query: GroupQuery) -> list[int]:
    return [each for each in host.dead_sequences() if query.sequence in (0, each)]
