"""A durable stream and its consumer group: one order, ids that deduplicate, retention, retries and dead letters."""

import asyncio
import contextlib
import dataclasses
import itertools
from collections.abc import Mapping
from typing import Any

import fdn
from tools.sim.cluster.workloads._excuses import (
    deaths_since,
    may_be_cut_off,
)
from tools.sim.cluster.workloads._traffic import Bursts, LongWork, had_no_effect
from tools.sim.cluster.world import PASSING, Answer, Process, Workload, World

__all__ = ("Streams",)

_STREAM = "ledger"
_PATTERN = "streams.>"
_GROUP = "streams-workers"
_CRASHES_MAX = 5  # the default of `consumers.crashes_max`
_RETAINED_MIN = 10  # events that each retention keeps
_RETENTIONS: tuple[dict[str, Any], ...] = ({}, {}, {"events_max": _RETAINED_MIN}, {"bytes_max": 2048})


@dataclasses.dataclass(kw_only=True)
class _Event:
    """One event, which may be published several times under its id.

    Attributes:
        failures: The number of runs that fail on purpose.
        long_s: The time that its first run takes, or 0 for a usual time.
        is_blamed: Whether the deaths of its consumers have made it a dead letter.
        tries: The answers to `publish`; None stands for a publish that has not ended.
        sequence: The place at which any reader has seen the event, or 0.
    """

    id: str | None
    key: str | None
    failures: int
    began_ns: int
    began_at: float = 0.0
    long_s: float = 0.0
    is_blamed: bool = False
    tries: list[Answer[Any] | None] = dataclasses.field(default_factory=list)
    acknowledged_ns: int | None = None
    sequence: int = 0
    runs: int = 0
    failed_runs: int = 0
    has_unmarked_run: bool = False
    is_handled: bool = False

    @property
    def may_be_stored(self) -> bool:
        return any(answer is None or not had_no_effect(answer) for answer in self.tries)


class Streams(Workload):
    """An event's payload is its index in the record. Every process publishes and consumes; some follow the log."""

    NAME = "streams"
    RARE = (
        "streams: a repeated id was dropped",
        "streams: a publish without an answer stored its event",
        "streams: a handled event was delivered again",
        "streams: a dead letter was retried",
        "streams: retention removed events",
    )
    PROBLEMS = ("dead_letters", "group_behind", "subscription_failing")

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._long = LongWork(world, share=0.1)
        self._bursts = Bursts(world, self._publish_series, per_s=3.0)
        rng = world.rng
        self._retention = rng.choice(_RETENTIONS)
        self._options = {"dedup_window": "1h", "keep": rng.choice(("2h", "7d")), **self._retention}
        self._is_declared = rng.random() < 0.5
        self._retries = rng.choice((0, 2))
        self._concurrency = rng.choice((1, 4))
        self._settings = {
            "streaming": {"repair_after_s": rng.choice((2.0, 5.0, 30.0))},
            "consumers": {"timeout_s": rng.choice((3.0, 15.0))},
        }
        self._events: list[_Event] = []
        self._numbers: dict[int, int] = {}
        self._exists_since: float | None = None
        self._overtaken: list[tuple[_Event, int, str]] = []  # with the number of events that existed then
        self._followers: dict[Process, int] = {}

    def settings(self) -> Mapping[str, Any]:
        return {"parts": self._settings}

    def declare(self, app: fdn.App, process: Process) -> None:
        if self._is_declared:
            app.stream(_STREAM, [_PATTERN], **self._options)

        @app.subscribe(_PATTERN, durable=_GROUP, retries=self._retries, backoff=0.2, concurrency=self._concurrency)
        async def handle(number: int, context: fdn.Context) -> None:
            await self._handle(process, number, context.sequence, context.redelivered)

    async def drive(self, process: Process) -> None:
        while not self._is_declared and self._exists_since is None:
            request = process.api.streams.create(_STREAM, [_PATTERN], **self._options)
            if (await self.world.ask(process, "streams.create", request)).is_ok:
                self._exists_since = self.world.now
            else:
                await asyncio.sleep(1)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._bursts.drive(process))
            if isinstance(process.api, fdn.Client):
                tasks.create_task(self._consume(process, process.api))
            if process.rng.random() < 0.4:
                await self._follow(process)

    # Publishers

    async def _publish_series(self, process: Process) -> None:
        rng = process.rng
        for _ in range(rng.randint(1, 3)):
            number = len(self._events)
            event = _Event(
                id=rng.choice((None, f"id-{number}")),
                key=rng.choice((None, "a", "b")),
                failures=rng.choice((0,) * 8 + (1, self._retries + 1)),
                began_ns=self.world.history.now_ns(),
                began_at=self.world.now,
                long_s=self._long.draw_s(process),
            )
            self._events.append(event)
            while self.world.is_busy:
                if await self._publish(process, number) or event.id is None:
                    break
                await asyncio.sleep(1)
        number = rng.randrange(len(self._events))
        if self._events[number].id and self.world.is_busy and rng.random() < 0.3:
            await self._publish(process, number)

    async def _publish(self, process: Process, number: int) -> bool:
        world = self.world
        event = self._events[number]
        was_stored = event.acknowledged_ns is not None or event.sequence > 0
        place = len(event.tries)
        event.tries.append(None)
        request = process.api.publish(f"streams.e{number}", number, id=event.id, key=event.key, durable=True)
        answer: Answer[Any] = await world.ask(process, f"streams.publish {number}", request, (fdn.NotFound,))
        event.tries[place] = answer
        self._check_found(answer)
        if answer.value is None:
            return False
        if answer.value.duplicate:
            world.reach("streams: a repeated id was dropped")
            world.require(len(event.tries) > 1, "streams: a new event was called a duplicate", number)
        elif answer.value.duplicate is None:
            world.require(process.kind == "client", "streams: a node could not tell whether an event was new", number)
        else:
            world.require(not was_stored, "streams: a stored id was not called a duplicate", number)
        event.acknowledged_ns = event.acknowledged_ns or world.history.now_ns()
        self._exists_since = self._exists_since or world.now
        return True

    def _check_found(self, answer: Answer[Any]) -> None:
        existed = self._exists_since is not None and self._exists_since < answer.began_at
        is_denied = isinstance(answer.error, fdn.NotFound)
        self.world.require(not (existed and is_denied), "streams: an existing stream was not found", answer.error)

    # Readers

    def _see(self, process: Process, sequence: int, number: int) -> None:
        event = self._events[number]
        known = self._numbers.setdefault(sequence, number)
        evidence = f"{process.id} reads event {number} at {sequence}"
        self.world.require(
            known == number, "streams: readers disagree on a sequence number", f"{evidence}, not {known}"
        )
        is_once = event.sequence in (0, sequence)
        self.world.require(is_once, "streams: an event is stored twice", f"{evidence}, and at {event.sequence}")
        event.sequence = sequence

    async def _follow(self, process: Process) -> None:
        while True:
            last = 0
            with contextlib.suppress(fdn.NotFound, *PASSING):
                async for event in process.api.replay(_PATTERN, follow=True):
                    is_next = event.sequence == last + 1 or (not last and self._retention)
                    self.world.require(
                        is_next, "streams: a replay has a gap", f"{process.id}: {last}, {event.sequence}"
                    )
                    self._see(process, event.sequence, event.payload)
                    last = self._followers[process] = event.sequence
            await asyncio.sleep(2)

    async def _consume(self, process: Process, client: fdn.Client) -> None:
        async def handle(event: Any) -> None:
            await self._handle(process, event.payload, event.sequence, event.redelivered)

        while True:
            request = client.subscribe(_PATTERN, handle, durable=_GROUP, retries=self._retries, backoff=0.2)
            answer = await self.world.ask(process, "streams.subscribe", request, (fdn.NotFound,))
            self._check_found(answer)
            if answer.is_ok:
                return
            await asyncio.sleep(2)

    async def _handle(self, process: Process, number: int, sequence: int, is_redelivered: bool) -> None:
        if not process.is_alive:
            return
        world = self.world
        event = self._events[number]
        evidence = f"{process.id} handles event {number} at {sequence}"
        world.note(evidence)
        self._see(process, sequence, number)
        # A retried dead letter begins anew.
        if event.failed_runs <= self._retries and not event.is_blamed:
            # A consumer that seemed dead may begin the first delivery late (docs/how-to/durable-streams.md).
            may_be_late = may_be_cut_off(world, world.now, world.now, among=[process, *world.nodes_used_by(process)])
            is_first = not event.runs or (not event.has_unmarked_run and may_be_late)
            world.require(is_redelivered or is_first, "streams: a repeated run is not marked", evidence)
            self._check_key_order(event, evidence)
        if event.is_handled:
            world.reach("streams: a handled event was delivered again")
            world.require(not world.is_faultless, "streams: an event was handled twice without a fault", evidence)
        event.runs += 1
        event.has_unmarked_run |= not is_redelivered
        is_long = event.long_s and event.runs == 1
        await asyncio.sleep(event.long_s if is_long else process.rng.choice((0.0, 0.05, 0.5)))
        if not process.is_alive:
            return
        if event.failed_runs < event.failures:
            event.failed_runs += 1
            raise fdn.Conflict("a planned failure")
        event.is_handled = True

    def _check_key_order(self, event: _Event, evidence: str) -> None:
        if event.key is None:
            return
        for other in self._events:
            is_stored_before = 0 < other.sequence < event.sequence
            was_acknowledged = other.acknowledged_ns is not None and other.acknowledged_ns < event.began_ns
            if other.key == event.key and (is_stored_before or was_acknowledged):
                is_settled = other.is_handled or other.failed_runs > self._retries
                if not is_settled:  # only the end of the run shows whether the other event had left the group
                    self._overtaken.append((other, sum(it.may_be_stored for it in self._events), evidence))

    # The healed cluster

    async def _replay(self, process: Process) -> Answer[list[fdn.DurableEvent[Any]]]:
        async def read() -> list[fdn.DurableEvent[Any]]:
            return [event async for event in process.api.replay(_PATTERN)]

        answer = await self.world.ask(process, "streams.replay", read(), (fdn.NotFound,))
        for event in answer.value or ():
            self._see(process, event.sequence, event.payload)
        return answer

    async def _group_request(self, process: Process, verb: str) -> Any:
        client: Any = process.api
        request = client.call(f"fdn.stream.{verb}", {"stream": _STREAM, "group": _GROUP}, channel="coordination")
        return (await self.world.ask(process, f"streams.{verb}", request, (fdn.NotFound,))).value

    async def unfinished(self, process: Process) -> str:
        if self._bursts.unfinished:
            return self._bursts.unfinished
        replay = await self._replay(process)
        dead = await self._group_request(process, "dead.ls")
        if replay.value is None or dead is None:
            return f"the stream or its group cannot be read: {replay.error}"
        for letter in dead["letters"]:
            self._check_dead_letter(letter)
        if dead["letters"]:
            self.world.reach("streams: a dead letter was retried")
            await self._group_request(process, "dead.retry")
            return "dead letters wait"
        for event in replay.value:
            if not self._events[event.payload].is_handled:
                return f"the group has not handled event {event.payload} at {event.sequence}"
        if self._retention and (lost := await self._uncounted_losses(process)):
            return lost
        last = max(self._numbers, default=0)
        behind = [it.id for it, sequence in self._followers.items() if it.is_alive and sequence < last]
        return f"the replays of {behind} have not reached {last}" if behind else ""

    def _check_dead_letter(self, letter: Mapping[str, Any]) -> None:
        world = self.world
        event = self._events[int(letter["subject"].removeprefix("streams.e"))]
        if "consumers vanished" in letter["error"]:
            event.is_blamed = deaths_since(world, event.began_at, among=world.processes) >= _CRASHES_MAX
        is_due = event.is_blamed or event.failed_runs > self._retries
        world.require(is_due, "streams: a dead letter had retries left", letter)

    async def _uncounted_losses(self, process: Process) -> str:
        """Retention may remove an unhandled event, but the group must count it (docs/how-to/durable-streams.md)."""
        # A group begins at the oldest event that exists at its creation.
        first = min((it.sequence for it in self._events if it.runs), default=1)
        lost = max(self._numbers, default=0) + 1 - first - sum(it.is_handled for it in self._events)
        if not lost:
            return ""
        groups = await self._group_request(process, "groups")
        counted = sum(it["expired"] for it in groups or ())
        return f"the group has not handled {lost} events, and counts {counted} as expired" if lost > counted else ""

    async def judge(self, process: Process) -> None:
        world = self.world
        for event, stored, evidence in self._overtaken:
            may_be_removed = self._retention and event.sequence + _RETAINED_MIN <= stored
            world.require(may_be_removed or event.is_blamed, "streams: an event overtook one of its key", evidence)
        await self._judge_log(process)
        known = [number for number, it in enumerate(self._events) if it.id and (it.acknowledged_ns or it.sequence)]
        self._events.append(_Event(id=None, key=None, failures=0, began_ns=world.history.now_ns()))
        is_published = await asyncio.gather(*(self._publish(process, it) for it in (*known, len(self._events) - 1)))
        world.require(all(is_published), "streams: the healed stream refused an event")
        await asyncio.sleep(5)
        world.require(self._events[-1].is_handled, "streams: the healed group did not handle a new event")

    async def _judge_log(self, process: Process) -> None:
        world = self.world
        replay = await self._replay(process)
        world.require(replay.is_ok, "streams: the healed stream cannot be replayed", replay.error)
        kept = [event.sequence for event in replay.value or ()]
        last = max(self._numbers, default=0)
        first = kept[0] if kept and self._retention else 1
        if "events_max" in self._retention:
            first = max(1, last + 1 - self._retention["events_max"])
        world.require(kept == list(range(first, last + 1)), "streams: the log has a gap", f"{first} to {last}: {kept}")
        if first > 1:
            world.reach("streams: retention removed events")
        # Retention may have removed an event before any reader saw it.
        unseen = [number for number, it in enumerate(self._events) if it.acknowledged_ns and not it.sequence]
        places = [sequence for sequence in range(1, first) if sequence not in self._numbers]
        world.require(len(unseen) <= len(places), "streams: an acknowledged event is lost", unseen)
        stored = [(number, event) for number, event in enumerate(self._events) if event.sequence]
        for number, event in stored:
            world.require(event.may_be_stored, "streams: a refused event is stored", number)
            if event.acknowledged_ns is None:
                world.reach("streams: a publish without an answer stored its event")
        for (number, event), (later_number, later) in itertools.combinations(stored, 2):
            if event.acknowledged_ns is not None and event.acknowledged_ns < later.began_ns:
                world.require(event.sequence < later.sequence, "streams: the order is wrong", (number, later_number))
