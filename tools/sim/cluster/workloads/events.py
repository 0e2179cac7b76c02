"""Events and their delivery classes, for plain subscriptions and a consumer group (docs/explanation/delivery.md)."""

import asyncio
import collections
import dataclasses
import itertools
from typing import Any

import fdn
from tools.sim.cluster.workloads._messages import CLASSES, Message, Messages
from tools.sim.cluster.workloads._traffic import Bursts, LongWork, living, living_nodes
from tools.sim.cluster.world import Process, Workload, World

__all__ = ("Events",)

_REDIAL_S = 4.0  # twice `links.redial_max_s`
_STEADY_PAUSE_S = 1.2  # the longest pause within a steady series


@dataclasses.dataclass(eq=False, kw_only=True)
class _Event(Message):
    """One published event. A job or a bill is shared, and news are not.

    Attributes:
        series: The number of the first event that the same task published, with the same subject and options.
        connections: The number of each client's connection on which the event came last.
    """

    number: int
    subject: str
    series: int
    key: str | None
    connections: dict[Process, int] = dataclasses.field(default_factory=dict)


class Events(Workload):
    """Every process subscribes to the news. Every node and some clients share the jobs in a group.

    The group of the bills has one node or client, so no other member can take its events during a fault.
    Some processes also publish one series with one key throughout, so that it spans the moves of both ends.
    """

    NAME = "events"
    RARE = (
        "events: another member got a dead member's job",
        "events: an at-most-once job was lost",
        "events: a client's subscription was renewed",
        "events: a key's series spanned its publisher's move",
        "events: a key's series spanned its subscriber's move",
        "events: a subscriber was told of a loss",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._bursts = Bursts(world, self._act, per_s=0.6 if world.is_plain else 1.2)
        self._steady = Bursts(world, self._publish_steadily, per_s=0)
        self._work_s = world.rng.choice((0.01, 0.3, 1.0))
        self._long = LongWork(world)
        self._news = Messages(world, self.NAME)
        self._jobs = Messages(world, self.NAME)
        self._bills = Messages(world, self.NAME)
        self._biller = "c1" if world.draws(world.rng, 0.5) else ""  # otherwise the name of the first node
        self._events: list[_Event] = []
        self._latest: dict[tuple[Process, int], _Event] = {}
        self._missed: dict[Process, list[int]] = collections.defaultdict(list)  # as the news have reported it
        self._subscribed_clients: list[Process] = []

    def declare(self, app: fdn.App, process: Process) -> None:
        @app.subscribe("events.news.>")
        async def read_news(number: int, context: fdn.Context) -> None:
            self._missed[process].append(context.missed)
            await self._receive(process, number, context.target, context.redelivered)

        @app.subscribe("events.job.*", queue="events-workers")
        async def do_job(number: int, context: fdn.Context) -> None:
            await self._receive(process, number, context.target, context.redelivered)

        self._biller = self._biller or process.name
        if process.name == self._biller:

            @app.subscribe("events.bill.*", queue="events-billers")
            async def bill(number: int, context: fdn.Context) -> None:
                await self._receive(process, number, context.target, context.redelivered)

        async def announce() -> None:
            """Publish under the default timeout of a call, which must not limit the events."""
            await self._publish_series(process)

        if not self.world.is_plain:
            app.service("events-announce")(announce)

    async def _receive(self, process: Process, number: int, subject: str, is_redelivered: bool) -> None:
        if not process.is_alive:
            return
        world = self.world
        event = self._events[number]
        world.note(f"{process.id} gets event {number}")
        evidence = f"{event.delivery} event {number} of {event.sender.id}: {[it.id for it in event.runs]}, {process.id}"
        world.require(subject == event.subject, "events: an event has another subject", evidence)
        is_repeat = process in event.runs
        # A client that has moved may get an event from both nodes (docs/explanation/delivery.md).
        connections = process.api.connections if isinstance(process.api, fdn.Client) else 0
        is_once = not is_repeat or event.connections[process] != connections
        event.connections[process] = connections
        if event.delivery == "at_most_once":
            is_once &= not (event.is_shared and event.runs)
            world.require(is_once, "events: an at-most-once event came twice", evidence)
        elif event.delivery == "effectively_once" and not event.is_shared:
            # A job that a member returned unhandled is accepted again, so only the news are strict.
            world.require(is_once, "events: an effectively-once event came twice", evidence)
        elif event.is_shared and any(not it.is_alive for it in event.runs):
            world.reach("events: another member got a dead member's job")
        is_ordered = event.delivery == "at_most_once" or event.key is not None
        if is_ordered and not is_repeat and not (event.is_shared and is_redelivered):
            self._check_order(process, event)
        await self._ledger(event).handle(process, event)

    def _check_order(self, process: Process, event: _Event) -> None:
        world = self.world
        latest = self._latest.get((process, event.series), event)
        self._latest[process, event.series] = event
        evidence = f"{process.id} got {event} after {latest}"
        world.require(latest.number <= event.number, "events: events of one task overtook each other", evidence)
        if event.key is not None and event.carrier and latest.carrier not in (None, event.carrier):
            world.reach("events: a key's series spanned its publisher's move")
        if event.key is not None and latest.connections[process] != event.connections[process]:
            world.reach("events: a key's series spanned its subscriber's move")

    def _ledger(self, event: _Event) -> Messages:
        if event.target:
            return self._bills
        return self._jobs if event.is_shared else self._news

    async def drive(self, process: Process) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._publish_all(process))
            if not isinstance(process.api, fdn.Client):
                self._news.add_receiver(process)
                self._jobs.add_receiver(process)
                if process.name == self._biller:
                    self._bills.add_receiver(process)
                return
            if self.world.draws(process.rng, 0.5):
                tasks.create_task(self._read(process, self._jobs, "events.job.*", queue="events-workers"))
            if process.name == self._biller:
                tasks.create_task(self._read(process, self._bills, "events.bill.*", queue="events-billers"))
            await self._read(process, self._news, "events.news.>")

    async def _read(self, process: Process, ledger: Messages, pattern: str, queue: str = "") -> None:
        client = process.api
        assert isinstance(client, fdn.Client)
        while True:
            events = (await self.world.ask(process, "subscribe", client.subscribe(pattern, queue=queue))).value
            if events is not None:
                break
            await asyncio.sleep(1)
        ledger.add_receiver(process)
        if ledger is self._news:
            self._subscribed_clients.append(process)
        async for event in events:
            if ledger is self._news:
                self._missed[process].append(event.missed)
            if event.missed < 0:
                self.world.reach("events: a client's subscription was renewed")
            await self._receive(process, event.payload, event.subject, event.redelivered)

    async def _publish_all(self, process: Process) -> None:
        await self._news.wait_for_receivers()
        async with asyncio.TaskGroup() as tasks:
            if self.world.draws(process.rng, 0.5 if process.kind == "client" else 0.25):
                tasks.create_task(self._steady.act_once(process))
            await self._bursts.drive(process)

    async def _publish_steadily(self, process: Process) -> None:
        rng = process.rng
        series = len(self._events)
        subject = f"events.{rng.choice(('news', 'news', 'bill'))}.s{series}"
        delivery = rng.choice(CLASSES)
        while self.world.is_busy:
            await self._publish(process, subject, delivery, series, f"k{series}")
            await asyncio.sleep(rng.uniform(0, _STEADY_PAUSE_S))

    async def _act(self, process: Process) -> None:
        if process.kind != "client" and self.world.draws(process.rng, 0.3):
            call = process.api.call(f"events-announce@{process.name}")
            await self.world.ask(process, "call events-announce", call, (fdn.NotFound,))
        else:
            await self._publish_series(process)

    async def _publish_series(self, process: Process) -> None:
        rng = process.rng
        series = len(self._events)
        shared = "job" if series % 3 or self.world.is_plain else "bill"
        subject = f"events.{rng.choice(('news', shared))}.s{series}"
        delivery = rng.choice(CLASSES)
        key = rng.choice((None, f"k{series}"))
        for _ in range(rng.randint(1, 4)):
            await self._publish(process, subject, delivery, series, key)
            await asyncio.sleep(rng.choice((0.0, 0.0, 0.5)))

    async def _publish(self, process: Process, subject: str, delivery: Any, series: int, key: str | None) -> None:
        number = len(self._events)
        is_job = subject.startswith("events.job.")
        is_bill = subject.startswith("events.bill.")
        event = _Event(
            what=f"publish {delivery} {subject} {number}",
            sender=process,
            delivery=delivery,
            is_shared=is_job or is_bill,
            target=self._biller if is_bill else "",
            work_s=self._long.draw_s(process) or (self._work_s if is_job else 0.0),
            number=number,
            subject=subject,
            series=series,
            key=key,
        )
        self._events.append(event)
        await self._ledger(event).send(event, process.api.publish(subject, number, delivery=delivery, key=key))

    async def unfinished(self, process: Process) -> str:
        left = self._bursts.unfinished or self._steady.unfinished
        return left or self._jobs.unfinished() or self._bills.unfinished() or self._news.unfinished()

    async def judge(self, process: Process) -> None:
        world = self.world
        if any(it.is_shared and it.carrier and not it.is_acknowledged and not it.runs for it in self._events):
            world.reach("events: an at-most-once job was lost")
        await asyncio.sleep(_REDIAL_S)  # an at-most-once event is lost while a link is down
        first = len(self._events)
        for publisher, delivery in zip(living(world), itertools.cycle(CLASSES)):
            await self._publish(publisher, "events.news.last", delivery, len(self._events), None)
        await asyncio.sleep(2)
        subscribers = living_nodes(world) + [it for it in self._subscribed_clients if it.is_alive]
        for event in self._events[first:]:
            missed = [it.id for it in subscribers if it not in event.runs]
            world.require(not missed, "events: the healed cluster lost an event", f"of {event.sender.id} for {missed}")
        for subscriber in subscribers:
            self._judge_missed(subscriber)

    def _judge_missed(self, subscriber: Process) -> None:
        """Unless `missed` was -1, it must count each hole in a node's at-most-once news, and no event that came."""
        world = self.world
        reports = self._missed[subscriber]
        if any(reports):
            world.reach("events: a subscriber was told of a loss")
        if -1 in reports:
            return
        news = [it for it in self._events if not it.is_shared]
        holes: list[int] = []
        for node in living_nodes(world):  # a client's own `flush` reports what its node has not got
            sent = [it for it in news if it.sender is node and it.carrier and not it.is_acknowledged]
            got = [it.number for it in sent if subscriber in it.runs]
            holes += [it.number for it in sent if got and got[0] < it.number < got[-1] and it.number not in got]
        absent = sum(subscriber not in it.runs for it in news)
        evidence = f"{subscriber.id} was told of {sum(reports)}; it lacks {absent} events, with the holes {holes}"
        world.require(len(holes) <= sum(reports) <= absent, "events: `missed` is neither exact nor -1", evidence)
