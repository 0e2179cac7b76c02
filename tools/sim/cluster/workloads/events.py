"""Events and their delivery classes, for plain subscriptions and a consumer group (docs/explanation/delivery.md)."""

import asyncio
import dataclasses
import itertools
from typing import Any

import fdn
from tools.sim.cluster.workloads._traffic import Bursts, living, living_nodes
from tools.sim.cluster.world import Process, Workload, World

__all__ = ("Events",)

_REDIAL_S = 4.0  # twice `links.redial_max_s`
_CLASSES = ("at_most_once", "at_least_once", "effectively_once")


@dataclasses.dataclass(kw_only=True)
class _Event:
    """One published event.

    Attributes:
        series: The number of the first event that the same task published, with the same subject and options.
        runs: The processes in which a handler began.
        connections: The number of each client's connection on which the event came last.
    """

    publisher: Process
    subject: str
    delivery: str
    series: int
    key: str | None
    is_published: bool = False
    is_handled: bool = False
    runs: list[Process] = dataclasses.field(default_factory=list)
    connections: dict[Process, int] = dataclasses.field(default_factory=dict)

    @property
    def is_job(self) -> bool:
        return self.subject.startswith("events.job.")


class Events(Workload):
    """Every process subscribes to the news, and every node is a member of the group that shares the jobs."""

    NAME = "events"
    RARE = (
        "events: another member got a dead member's job",
        "events: an at-most-once job was lost",
        "events: a client's subscription was renewed",
    )

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._bursts = Bursts(world, self._publish_series, per_s=0.6)
        self._work_s = world.rng.choice((0.01, 0.3, 1.0))
        self._events: list[_Event] = []
        self._latest: dict[tuple[Process, int], int] = {}
        self._subscribed_clients: list[Process] = []

    def declare(self, app: fdn.App, process: Process) -> None:
        @app.subscribe("events.news.>")
        async def read_news(number: int, context: fdn.Context) -> None:
            self._receive(process, number, context.target, context.redelivered)

        @app.subscribe("events.job.*", queue="events-workers")
        async def do_job(number: int, context: fdn.Context) -> None:
            self._receive(process, number, context.target, context.redelivered)
            await asyncio.sleep(self._work_s)
            if process.is_alive:
                self._events[number].is_handled = True

    def _receive(self, process: Process, number: int, subject: str, is_redelivered: bool) -> None:
        if not process.is_alive:
            return
        world = self.world
        event = self._events[number]
        world.note(f"{process.id} gets event {number}")
        evidence = (
            f"{event.delivery} event {number} of {event.publisher.id}: {[it.id for it in event.runs]}, {process.id}"
        )
        world.require(subject == event.subject, "events: an event has another subject", evidence)
        is_repeat = process in event.runs
        # A client that has moved may get an event from both nodes (docs/explanation/delivery.md).
        connections = process.api.connections if isinstance(process.api, fdn.Client) else 0
        is_once = not is_repeat or event.connections[process] != connections
        event.connections[process] = connections
        if event.delivery == "at_most_once":
            is_once &= not (event.is_job and event.runs)
            world.require(is_once, "events: an at-most-once event came twice", evidence)
        elif event.delivery == "effectively_once" and not event.is_job:
            # A job that a member returned unhandled is accepted again, so only the news are strict.
            world.require(is_once, "events: an effectively-once event came twice", evidence)
        elif event.is_job and any(not it.is_alive for it in event.runs):
            world.reach("events: another member got a dead member's job")
        # A client that changes its node sends its later events by another way.
        is_ordered = event.publisher.kind != "client" and (event.delivery == "at_most_once" or event.key is not None)
        if is_ordered and not is_repeat and not (event.is_job and is_redelivered):
            latest = self._latest.get((process, event.series), -1)
            world.require(latest < number, "events: events of one task overtook each other", evidence)
            self._latest[process, event.series] = number
        event.runs.append(process)

    async def drive(self, process: Process) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._bursts.drive(process))
            if isinstance(process.api, fdn.Client):
                await self._read_news(process, process.api)

    async def _read_news(self, process: Process, client: fdn.Client) -> None:
        while True:
            news = (await self.world.ask(process, "subscribe", client.subscribe("events.news.>"))).value
            if news is not None:
                break
            await asyncio.sleep(1)
        self._subscribed_clients.append(process)
        async for event in news:
            if event.missed < 0:
                self.world.reach("events: a client's subscription was renewed")
            self._receive(process, event.payload, event.subject, event.redelivered)

    async def _publish_series(self, process: Process) -> None:
        rng = process.rng
        series = len(self._events)
        subject = f"events.{rng.choice(('news', 'job'))}.s{series}"
        delivery = rng.choice(_CLASSES)
        key = rng.choice((None, f"k{series}"))
        for _ in range(rng.randint(1, 4)):
            await self._publish(_Event(publisher=process, subject=subject, delivery=delivery, series=series, key=key))
            await asyncio.sleep(rng.choice((0.0, 0.0, 0.5)))

    async def _publish(self, event: _Event) -> None:
        number = len(self._events)
        self._events.append(event)
        delivery: Any = event.delivery
        request = event.publisher.api.publish(event.subject, number, delivery=delivery, key=event.key)
        answer = await self.world.ask(event.publisher, f"publish {delivery} {event.subject} {number}", request)
        event.is_published = answer.is_ok

    async def unfinished(self, process: Process) -> str:
        if self._bursts.unfinished:
            return self._bursts.unfinished
        for number, event in enumerate(self._events):
            # The guarantee lasts as long as the publishing node, which is itself a member of the group.
            is_kept = event.delivery != "at_most_once" and event.publisher.is_alive and event.publisher.kind != "client"
            if event.is_job and event.is_published and is_kept and not event.is_handled:
                return f"no member has handled job {number} of {event.publisher.id}"
        return ""

    async def judge(self, process: Process) -> None:
        world = self.world
        if any(it.is_job and it.is_published and it.delivery == "at_most_once" and not it.runs for it in self._events):
            world.reach("events: an at-most-once job was lost")
        await asyncio.sleep(_REDIAL_S)  # an at-most-once event is lost while a link is down
        first = len(self._events)
        for publisher, delivery in zip(living(world), itertools.cycle(_CLASSES)):
            series = len(self._events)
            await self._publish(
                _Event(publisher=publisher, subject="events.news.last", delivery=delivery, series=series, key=None)
            )
        await asyncio.sleep(2)
        subscribers = living_nodes(world) + [it for it in self._subscribed_clients if it.is_alive]
        for event in self._events[first:]:
            missed = [it.id for it in subscribers if it not in event.runs]
            world.require(
                not missed, "events: the healed cluster lost an event", f"of {event.publisher.id} for {missed}"
            )
