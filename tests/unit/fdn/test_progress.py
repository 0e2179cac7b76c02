"""A sender waits while its receiver makes progress, with a fair share, and a cycle of handlers does not deadlock."""

import asyncio
import collections
import contextlib

import pytest

import fdn
from fdn.messages.received_reports import Reports
from fdn.settings import CallSettings, DataSettings, DeliverySettings, EventSettings
from fdn.testing import Cluster, until, virtual
from fdn.values.progress import NO_REPORT
from tests.doubles.plain_clients import omit_feature
from tests.doubles.readers import next_handled

DOCUMENT = bytes(500_000)
SMALL_WINDOW = DataSettings(client_window_bytes=2_000_000)
ACKNOWLEDGED = {"delivery": "at_least_once"}


def peer(cluster, place):
    """Return the node "n0" or "n1", or a new client of it for "c0" or "c1"."""
    return cluster[int(place[1])] if place[0] == "n" else cluster.client(int(place[1]))


async def attach(receiver, verb, name, handler, **options):
    async def handle(value):
        await handler(getattr(value, "payload", value))

    if verb == "publish":
        await receiver.subscribe(name, handle, **options)
    elif isinstance(receiver, fdn.Client):
        await receiver.serve(name, handle, concurrency=1)
    else:
        receiver.serve(name, handle, concurrency=1)
    await asyncio.sleep(1)  # for the records


class Worker:
    """Records the first element of each message. Each run takes `run_s`, until `hurry` is set."""

    def __init__(self, run_s):
        self.seen = []
        self.hurry = asyncio.Event()
        self._run_s = run_s

    async def __call__(self, message):
        if not self.hurry.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.hurry.wait(), self._run_s)
        self.seen.append(message[0])


async def send_all(send, count, padding=DOCUMENT, **options):
    for number in range(count):
        await send("work", [number, padding], **options)
        if padding:
            await asyncio.sleep(0.01)


@pytest.mark.long(keep_one_in=13)
@pytest.mark.parametrize(
    ("verb", "sender", "receiver", "options"),
    [
        *(("cast", sender, receiver, {}) for sender in ("n0", "n1", "c1") for receiver in ("n0", "c0")),
        *(("cast", "n1", "n0", options) for options in ({"key": "k"}, {"priority": 1}, ACKNOWLEDGED)),
        ("cast", "n1", "n0", {"priority": 1, **ACKNOWLEDGED}),
        *(("publish", sender, it, ACKNOWLEDGED) for sender in ("n0", "n1", "c0", "c1") for it in ("n0", "c0")),
    ],
    ids=str,
)
@virtual
async def test_a_sender_waits_for_runs_that_outlast_its_default_timeout(verb, sender, receiver, options):
    async with Cluster(2, data=SMALL_WINDOW) as cluster:
        await attach(peer(cluster, receiver), verb, "work", worker := Worker(12))
        sending = asyncio.create_task(send_all(getattr(peer(cluster, sender), verb), 220, **options))
        await asyncio.sleep(45)
        assert not sending.done()
        worker.hurry.set()
        await sending
        await until(lambda: len(worker.seen) == 220)
        assert worker.seen == list(range(220))


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("sender", ["n0", "n1", "c0", "c1"])
@pytest.mark.parametrize("run_s", [3, 1000])
@virtual
async def test_an_at_most_once_publisher_waits_only_while_a_node_takes_events(sender, run_s):
    async with Cluster(2) as cluster:
        await attach(cluster[0], "publish", "work", worker := Worker(run_s))
        sending = asyncio.create_task(send_all(peer(cluster, sender).publish, 220))
        await asyncio.sleep(40 if run_s == 3 else 10)
        worker.hurry.set()
        with contextlib.nullcontext() if run_s == 3 else pytest.raises(fdn.DeadlineExceeded):
            await sending


@pytest.mark.parametrize("limit", ["setting", "client", "deadline"])
@virtual
async def test_progress_extends_no_timeout_that_the_program_has_written(limit):
    async with Cluster(2, calls=CallSettings(timeout_s=4 if limit == "setting" else 5)) as cluster:
        await attach(cluster[0], "cast", "work", worker := Worker(18))
        sender = cluster.client(1, timeout=5.0) if limit == "client" else cluster[1]
        with pytest.raises(fdn.DeadlineExceeded), fdn.deadline(7) if limit == "deadline" else contextlib.nullcontext():
            await send_all(sender.cast, 220)
        assert not worker.seen
        worker.hurry.set()


@pytest.mark.long(keep_one_in=5)
@pytest.mark.parametrize(
    ("verb", "places"),
    [("cast", "n1 n2"), ("cast", "n1 n1"), ("cast", "c1 n2"), *(("publish", it) for it in ("n1 n2", "n1 n0", "n0 n0"))],
)
@virtual
async def test_a_later_sender_gets_its_share_of_a_full_receiver(verb, places):
    accepted = collections.Counter()

    async def flood(number, sender):
        while True:
            await getattr(sender, verb)("work", [number, bytes(50_000)])
            accepted[number] += 1

    async with Cluster(3) as cluster:
        await attach(cluster[0], verb, "work", worker := Worker(0.05))
        tasks = []
        for number, place in enumerate(places.split()):
            tasks.append(asyncio.create_task(flood(number, peer(cluster, place))))
            await asyncio.sleep(1)
        accepted.clear()
        await asyncio.sleep(10)
        assert all([task.cancel() for task in tasks])  # noqa: C419
        worker.hurry.set()
        assert min(accepted[0], accepted[1]) >= 20


@virtual
async def test_a_cast_that_waits_for_a_hung_instance_goes_to_a_slow_one():
    async with Cluster(3) as cluster:
        await attach(cluster[0], "cast", "work", hung := Worker(1000))
        await attach(cluster[1], "cast", "work", slow := Worker(0.5))
        await send_all(cluster[2].cast, 200)
        assert not hung.seen
        hung.hurry.set()
        slow.hurry.set()


# -- clients as receivers


@pytest.mark.parametrize("sender", ["n0", "n1"])
@pytest.mark.parametrize("run_s", [3, 8])
@virtual
async def test_a_working_client_misses_nothing_of_a_burst_and_frees_its_publisher(sender, run_s):
    settings = {"data": DataSettings(client_window_bytes=1_600_000), "events": EventSettings(queue_bytes_max=400_000)}
    async with Cluster(2, **settings) as cluster:
        await attach(cluster.client(0), "publish", "work", worker := Worker(run_s))
        await send_all(peer(cluster, sender).publish, 40, bytes(100_000))
        assert not worker.seen
        await asyncio.sleep(40)
        worker.hurry.set()
        await until(lambda: worker.seen == list(range(40)))


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize(("sender", "queue"), [("n0", ""), ("n0", "workers"), ("n1", "")])
@virtual
async def test_no_newer_event_displaces_an_at_least_once_event_of_a_busy_client(sender, queue):
    async with Cluster(2) as cluster:
        await attach(cluster.client(0), "publish", "work", worker := Worker(25), queue=queue)
        await send_all(peer(cluster, sender).publish, 3000, b"", **ACKNOWLEDGED)
        await send_all(peer(cluster, sender).publish, 9000, b"")
        await asyncio.sleep(1)
        worker.hurry.set()
        await until(lambda: worker.seen[:3000] == list(range(3000)))


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("sender", ["n0", "n1"])
@pytest.mark.parametrize("queue", ["", "workers"])
@virtual
async def test_a_publisher_goes_on_past_a_hung_client_and_reports_each_event_that_it_gives_up(sender, queue):
    async with Cluster(2, data=SMALL_WINDOW, delivery=DeliverySettings(unhandled_bytes_max=20_000_000)) as cluster:
        await attach(cluster.client(0), "publish", "work", worker := Worker(1000), queue=queue)
        await send_all(peer(cluster, sender).publish, 150, **ACKNOWLEDGED)
        given_up = await peer(cluster, sender).flush()
        assert 0 < given_up < 80
        worker.hurry.set()
        await asyncio.sleep(5)
        assert worker.seen == list(range(150 - given_up))


@virtual
async def test_a_client_that_iterates_slowly_shows_its_progress():
    async with Cluster(1, events=EventSettings(queue_max=10), delivery=DeliverySettings(unhandled_max=10)) as cluster:
        events = await cluster.client().subscribe("work")
        sending = asyncio.create_task(send_all(cluster[0].publish, 2500, b"", **ACKNOWLEDGED))
        for number in range(2500):
            assert (await next_handled(events, 1)).payload[0] == number
            await asyncio.sleep(3 * (number < 20))
        await sending


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize(("sender", "options"), [("n0", {}), ("n1", {}), ("c0", {}), ("n1", ACKNOWLEDGED)], ids=str)
@virtual
async def test_small_casts_wait_for_a_client_whose_queue_is_short(sender, options, monkeypatch):
    omit_feature(monkeypatch, "progress")
    monkeypatch.setattr("fdn.client.serving.WAITING_MAX", 1024)
    async with Cluster(2) as cluster:
        await attach(cluster.client(0), "cast", "work", worker := Worker(1000))
        await send_all(peer(cluster, sender).cast, 4000, b"", **options)
        await asyncio.sleep(45)
        worker.hurry.set()
        await until(lambda: len(worker.seen) == 4000)
        assert worker.seen == list(range(4000))


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize(
    ("sender", "options", "is_silent"),
    [
        ("n1", {}, False),
        ("n1", {}, True),
        ("c1", {}, False),
        ("n1", {"priority": 1}, True),
    ],
    ids=str,
)
@virtual
async def test_casts_to_a_hung_client_raise_nothing_within_its_window_of_bytes(sender, options, is_silent, monkeypatch):
    monkeypatch.setattr("fdn.forwarding.client_window._CASTS_WITH_PROGRESS_MAX", 64)
    if is_silent:
        monkeypatch.setattr("fdn.forwarding.client_window.ClientWindow._on_report", lambda *report: None)
    async with Cluster(2) as cluster:
        await attach(cluster.client(0), "cast", "work", worker := Worker(1000))
        await send_all(peer(cluster, sender).cast, 500, bytes(100_000), **options)
        worker.hurry.set()
        await until(lambda: worker.seen == list(range(500)))


@pytest.mark.long
@pytest.mark.parametrize(("verb", "options"), [("cast", {}), ("publish", ACKNOWLEDGED)], ids=str)
@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_sender_with_a_fixed_timeout_outlasts_a_hung_client(verb, options, is_client, monkeypatch):
    monkeypatch.setattr("fdn.forwarding.client_window._CASTS_WITH_PROGRESS_MAX", 64)
    monkeypatch.setattr("fdn.forwarding.client_window._EVENTS_MAX", 64)
    async with Cluster(2, calls=CallSettings(timeout_s=4), events=EventSettings(queue_max=10)) as cluster:
        await attach(cluster.client(0), verb, "work", worker := Worker(1000))
        sender = cluster.client(1, timeout=4.0) if is_client else cluster[1]
        for number in range(3000):
            await getattr(sender, verb)("work", [number, bytes(12_000)], **options)
            await asyncio.sleep(0.01 * (number % 50 == 0))
        worker.hurry.set()
        await until(lambda: len(worker.seen) == 3000)


@virtual
async def test_at_least_once_casts_that_wait_for_a_closed_client_go_to_its_successor():
    async with Cluster(2, data=SMALL_WINDOW) as cluster:
        service = await cluster.client(0).serve("work", Worker(10).__call__, concurrency=1)
        await send_all(cluster[1].cast, 20, **ACKNOWLEDGED)
        assert service.running == 1
        await service.withdraw()
        await asyncio.sleep(1)
        await attach(cluster.client(0), "cast", "work", successor := Worker(0))
        await until(lambda: sorted(successor.seen) == list(range(20)))


# -- cycles


@pytest.mark.long
@pytest.mark.parametrize(
    ("verb", "places", "options"),
    [
        *(("cast", it, {}) for it in ("n0 n1", "n0 n1 n2", "n0 n0", "c0 n1", "c0 c1", "c0")),
        *(("publish", it, {}) for it in ("n0 n1", "n2 n2", "n0", "n2")),
        *(("publish", it, ACKNOWLEDGED) for it in ("n0 n1", "c0 c1", "c0")),
    ],
    ids=str,
)
@virtual
async def test_a_cycle_works_through_a_burst_of_an_outside_sender(verb, places, options):
    finished, errors = [], []
    names = ["work", "second", "third"][: len(places.split())]

    def step(sender, following):
        async def handle(message):
            await asyncio.sleep(0.01)
            if len(message) == 7:
                finished.append(message[0])
                return
            try:
                await getattr(sender, verb)(following, [*message, 0], **options)
            except fdn.Error as error:
                errors.append(error)

        return handle

    async with Cluster(3, data=SMALL_WINDOW) as cluster:
        for place, name, following in zip(places.split(), names, [*names[1:], "work"], strict=True):
            await attach(receiver := peer(cluster, place), verb, name, step(receiver, following))
        await send_all(getattr(cluster[2], verb), 600, **options)
        await until(lambda: errors or len(finished) == 600, timeout_s=100)
        assert not errors


@pytest.mark.parametrize(("verb", "places"), [("cast", "n0 n1"), ("publish", "n0 n1"), ("publish", "n2 n2")])
@virtual
async def test_an_outside_sender_cannot_fill_the_reserve_of_a_cycle(verb, places):
    accepted, is_over = [], asyncio.Event()

    def step(sender, following):
        async def handle(message):
            if not is_over.is_set():
                await asyncio.sleep(0.01 if following == "pong" else 0.03)
                await getattr(sender, verb)(following, message)

        return handle

    async def feed():
        while not is_over.is_set():
            accepted.append(await getattr(cluster[2], verb)("ping", DOCUMENT))

    async with Cluster(3) as cluster:
        for place, name, following in zip(places.split(), ("ping", "pong"), ("pong", "ping"), strict=True):
            await attach(receiver := peer(cluster, place), verb, name, step(receiver, following))
        feeding = asyncio.create_task(feed())
        await asyncio.sleep(20)
        before = len(accepted)
        await asyncio.sleep(10)
        assert len(accepted) == before < 300
        is_over.set()
        await feeding


@pytest.mark.parametrize("place", ["n0", "c0"])
@virtual
async def test_a_reader_may_publish_to_its_own_full_subscription(place):
    async with Cluster(1, data=SMALL_WINDOW) as cluster:
        crawler = peer(cluster, place)
        pages = await crawler.subscribe("work")
        await crawler.publish("work", [-1])
        async with asyncio.timeout(15):
            async for event in pages:
                if event.payload[0] == -1:
                    await send_all(crawler.publish, 60, **ACKNOWLEDGED)
                elif event.payload[0] == 59:
                    break


@pytest.mark.parametrize(("verb", "places"), [("publish", "n0 n0"), ("cast", "n0 n1"), ("cast", "c0 n1")])
@virtual
async def test_a_cycle_that_grows_without_end_gets_an_error_that_names_it(verb, places, monkeypatch):
    monkeypatch.setattr("fdn.runtime.data.flow_accounts._RESERVE_BELOW", 4.0)
    monkeypatch.setattr("fdn.events.queue._RESERVE_BYTES", 20_000_000)
    errors = []

    def step(sender, following):
        async def handle(message):
            try:
                for _ in range(0 if errors else 3):
                    await asyncio.sleep(0.01)
                    await getattr(sender, verb)(following, message)
            except fdn.Error as error:
                errors.append(error)

        return handle

    async with Cluster(2, data=SMALL_WINDOW) as cluster:
        for place, name, following in zip(places.split(), ("ping", "pong"), ("pong", "ping"), strict=True):
            await attach(receiver := peer(cluster, place), verb, name, step(receiver, following))
        await getattr(cluster[0], verb)("ping", DOCUMENT)
        await until(lambda: errors, timeout_s=30)
        assert type(errors[0]) is fdn.Overloaded
        assert "ping -> " in errors[0].message
        assert "pong -> " in errors[0].message


@virtual
async def test_a_pipeline_is_no_cycle_and_gets_no_reserve():
    forwarded = []

    async def forward(message):
        await cluster[0].cast("last", message)
        forwarded.append(message[0])

    async with Cluster(2) as cluster:
        await attach(cluster[1], "cast", "last", worker := Worker(15))
        await attach(cluster[0], "cast", "work", forward)
        await send_all(cluster[0].cast, 100)
        await asyncio.sleep(10)
        assert len(forwarded) < 60
        worker.hurry.set()
        await until(lambda: len(worker.seen) == 100)


@pytest.mark.parametrize("notice", [None, [], {"a": 1}, {"a": {}}, {"a": [True, [[1]], 0]}, {"a": [True, [], 1e999]}])
def test_an_unreadable_report_is_ignored(notice):
    reports = Reports(are_patterns=True)
    reports.put(notice, 0.0)
    assert reports.of("a", 0.0) is NO_REPORT
