"""At least once means handled: whole nodes on the in-memory transport."""

import asyncio
import contextlib

import pytest

import fdn
from fdn.settings import DeliverySettings
from fdn.transports.wire.envelope import Kind
from tests.unit.fdn.harness import World, virtual


class Billing:
    """Handles `bill` in one of four forms. A stuck member never finishes its first message."""

    def __init__(self, form="handler"):
        self.form, self.billed, self.attempts = form, [], []

    async def join(self, node, *, stuck=False):
        """Make `node` a member. Returns a function that ends the membership."""

        async def bill(number: int, context: fdn.Context) -> None:
            await asyncio.sleep(1e6 if stuck else 0.01)
            assert context.redelivered == (context.attempt > 1)
            self.billed.append(number)
            self.attempts.append(context.attempt)

        async def read():
            async for event in subscription:
                await bill(event.payload, event)

        if self.form == "cast":
            node.serve("bill", bill, concurrency=1)
            await asyncio.sleep(1)
            return lambda: node.withdraw("bill")
        options = {"concurrency": 2, "ordered_by": lambda _: 0} if self.form == "ordered" else {}
        subscription = await node.subscribe("bill", None if self.form == "iterator" else bill, queue="g", **options)
        if self.form == "iterator":
            self.reader = asyncio.create_task(read())
        return subscription.close

    async def send(self, node, numbers=range(5), delivery="at_least_once", failed=0, **options):
        for number in numbers:
            await (node.cast if self.form == "cast" else node.publish)("bill", number, delivery=delivery, **options)
        assert await node.flush() == failed  # the ACK ends it


async def settled(node, seconds=12):
    await asyncio.sleep(seconds)
    return (await node.stats()).delivery.redelivery


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("form", ["handler", "ordered", "iterator", "cast"])
@pytest.mark.parametrize("end", ["kill", "stop", "drain", "close", "sender stops first", "own message"])
@virtual
async def test_another_member_handles_what_a_receiver_leaves(form, end):
    async with World(drain_timeout_s=1.0) as world:
        sender, first, second = await world.cluster(3)
        billing = Billing(form)
        close = await billing.join(first, stuck=True)
        await billing.send(first if end == "own message" else sender, key="k")
        await billing.join(second)
        if end == "sender stops first":
            await sender.stop()
        if end == "kill":
            world.kill(first)
        else:
            await {"drain": first.drain, "close": close}.get(end, first.stop)()
        await asyncio.sleep(12 if end == "kill" else 1)
        if end == "drain":
            assert not billing.billed  # the running handler keeps the key
            await first.stop()
            await asyncio.sleep(1)
        still_runs = end == "close" and form in ("handler", "ordered")
        assert sorted(billing.billed) == list(range(still_runs, 5))
        assert set(billing.attempts) == {2}


@virtual
async def test_a_key_keeps_its_order_while_its_member_drains():
    async with World(drain_timeout_s=3.0) as world:
        sender, first, second = await world.cluster(3)
        billing = Billing()
        await billing.join(first, stuck=True)
        await billing.send(sender, key="k")
        await billing.join(second)
        stopping = asyncio.create_task(first.stop())
        await asyncio.sleep(1)
        await billing.send(sender, range(5, 10), key="k")
        await stopping
        stats = await settled(sender, 1)
        assert billing.billed == list(range(10))
        assert (stats.handled, stats.unhandled, stats.unhandled_bytes) == (10, 0, 0)


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("form", ["iterator", "cast"])
@pytest.mark.parametrize("place", [0, 1])
@pytest.mark.parametrize(("absent_s", "lost"), [(1, 0), (9, 5)])
@virtual
async def test_copies_wait_for_a_member_to_come_back(form, place, absent_s, lost, caplog):
    async with World(delivery=DeliverySettings(member_wait_s=3.0)) as world:
        nodes = await world.cluster(2)
        billing = Billing(form)
        close = await billing.join(nodes[place], stuck=True)
        await billing.send(nodes[0], delivery="effectively_once")
        await asyncio.sleep(0.1)
        await close()
        await asyncio.sleep(absent_s)
        await billing.join(nodes[place])
        stats = await settled(nodes[0], 1)
        assert (len(billing.billed), stats.lost, stats.unhandled) == (5 - lost, lost, 0)
        assert ("has not reported as handled" in caplog.text) == bool(lost)


@virtual
async def test_a_restart_under_the_same_id_loses_nothing():
    async with World() as world:
        [sender] = await world.cluster(1)
        billing = Billing()
        for stuck in (True, False):
            member = await world.start("member")
            await billing.join(member, stuck=stuck)
            if stuck:
                await billing.send(sender)
                world.kill(member)
        await asyncio.sleep(2)
        assert billing.billed == list(range(5))


@pytest.mark.parametrize("returned", [False, True])
@virtual
async def test_a_lost_report_is_repeated(returned):
    async with World() as world:
        sender, first, second = await world.cluster(3)
        billing = Billing("iterator")
        close = await billing.join(first, stuck=returned)
        on_handled = sender._data._exempt.pop(Kind.HANDLED)
        await billing.send(sender)
        await billing.join(second)
        await asyncio.sleep(1)
        await close()
        assert (await settled(sender, 1)).unhandled == 5
        sender._data._exempt[Kind.HANDLED] = on_handled
        assert (await settled(sender)).unhandled == 0
        assert billing.billed == list(range(5))


@pytest.mark.parametrize(
    ("limit", "billed", "dropped", "lost"), [({"unhandled_max": 2}, [3, 4], 3, 0), ({"receivers_max": 1}, [], 0, 5)]
)
@virtual
async def test_a_limit_is_logged_and_counted(limit, billed, dropped, lost, caplog):
    async with World(delivery=DeliverySettings(**limit)) as world:
        sender, first = await world.cluster(2)
        billing = Billing()
        await billing.join(first, stuck=True)
        await billing.send(sender)
        await billing.join(sender)
        world.kill(first)
        stats = await settled(sender)
        assert (billing.billed, stats.dropped, stats.lost) == (billed, dropped, lost)
        assert f"delivery.{next(iter(limit))}=" in caplog.text


@pytest.mark.parametrize("explicit", [False, True])
@virtual
async def test_only_an_explicit_deadline_expires_an_event(explicit):
    async with World() as world:
        sender, first = await world.cluster(2)
        billing = Billing()

        async def place() -> None:
            with fdn.deadline(1) if explicit else contextlib.nullcontext():
                await billing.send(sender)

        await billing.join(first, stuck=True)
        sender.serve("place", place)
        await sender.call("place", timeout=1)
        await billing.join(sender)
        await first.stop()
        assert ((await settled(sender, 1)).unhandled, len(billing.billed)) == (0, 0 if explicit else 5)


@virtual
async def test_an_iterator_event_is_handled_when_its_own_loop_requests_the_next():
    async with World() as world:
        sender, member = await world.cluster(2)
        events = await member.subscribe("bill", queue="g")

        async def other_reader():
            await anext(events)
            await asyncio.sleep(1e6)

        other = asyncio.create_task(other_reader())
        await Billing().send(sender)
        await anext(loop := aiter(events))
        assert (await settled(sender, 1)).handled == 0
        for handled in (1, 2):
            await asyncio.wait_for(anext(loop), 1)
            assert (await settled(sender, 1)).handled == handled
        events.mark_handled()
        assert (await settled(sender, 1)).handled == 3
        other.cancel()
        await asyncio.wait([other])
        assert [(await anext(loop)).payload for _ in range(2)] == [0, 4]


@virtual
async def test_failures_validation_errors_and_policy_drops_count_as_handled():
    def inline(number: int) -> None:
        assert number

    async def on_worker(number: int) -> None:
        raise asyncio.CancelledError

    async with World() as world:
        sender, member = await world.cluster(2)
        member.serve("bill", inline)
        for queue in ("", "a"):
            await member.subscribe("bill", inline, queue=queue)
        await member.subscribe("bill", on_worker, concurrency=2, ordered_by=str)
        for policy in ("drop_oldest", "drop_newest"):
            await member.subscribe("bill", on_worker, queue=policy, policy=policy, queue_max=1)
        for form in ("handler", "cast"):
            await Billing(form).send(sender, [0, 1, "misfit"], failed=int(form == "cast"))
        stats = await settled(sender, 10)  # after the retries
        assert (stats.handled, stats.unhandled) == (14, 0)  # the misfit cast has failed at its sender
