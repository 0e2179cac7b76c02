"""Subscriptions whose group or stream changes under them."""

import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import ask, collect, group, ordering, refuse


def consuming(seen, pattern="orders.>", **options):
    app = fdn.App()
    app.subscribe(pattern, durable="billing", **options)(collect(seen))
    return app


async def problems(node):
    found = await node._parts.problems("data")
    return [(it.kind, it.unready) for it in found if it.kind.startswith("subscription")]


@pytest.mark.parametrize("change", [{"ordered_by": "user"}, {"pattern": "orders.*"}])
@virtual
async def test_a_changed_declaration_is_not_ready_until_the_old_consumers_have_left(change):
    async with ordering() as cluster:
        old, new = [], []
        first = await cluster.start("old", consuming(old, "orders.new"))
        await cluster.advance(1)
        second = await cluster.start("new", consuming(new, **{"pattern": "orders.new"} | change))
        assert await problems(second) == [("subscription_starting", True)]
        await cluster[0].publish("orders.new", {"user": 1})
        await cluster.advance(5)
        assert (await problems(first), await problems(second)) == ([], [("subscription_stopped", True)])
        await first.stop()
        await cluster[0].publish("orders.new", {"user": 2})
        await cluster.advance(5)
        assert (old, new, await problems(second)) == ([{"user": 1}], [{"user": 2}], [])


@virtual
async def test_an_update_keeps_the_position_and_the_waiting_events_of_the_new_pattern():
    async with ordering() as cluster:
        node, old, new = cluster[0], [], []
        await node.publish("orders.paid", 1)
        async with await node.subscribe("orders.>", collect([]), durable="billing"):
            await cluster.advance(1)
        async with await node.subscribe("orders.>", refuse, durable="billing", backoff=20):
            await node.publish("orders.paid", 2)
            await node.publish("orders.new", 3)
            await cluster.advance(1)
        first = await cluster.start("old", consuming(old))
        second = await cluster.start("new", consuming(new, "orders.paid"))
        await cluster.advance(2)
        await node.streams.update_group("orders", "billing", pattern="orders.paid")
        await node.publish("orders.paid", 4)
        await cluster.advance(30)
        assert (old, sorted(new), await group(node, "pattern", "lag")) == ([], [2, 4], ["orders.paid", 0])
        assert (await problems(first), await problems(second)) == ([("subscription_stopped", True)], [])


@pytest.mark.long(keep_one_in=6)
@pytest.mark.parametrize("pause_s", [0, 30])
@pytest.mark.parametrize("face", ["app", "node", "client"])
@virtual
async def test_a_subscription_resumes_when_its_stream_comes_back(face, pause_s):
    async with ordering(events=[1]) as cluster:
        node, seen = cluster[0], []
        if face == "app":
            node = await cluster.start("worker", consuming(seen))
        elif face == "node":
            await node.subscribe("orders.>", collect(seen), durable="billing")
        else:
            await cluster.client().subscribe("orders.>", lambda it: seen.append(it.payload), durable="billing")
        await cluster.advance(1)
        await node.streams.delete("orders")
        await cluster.advance(pause_s)
        if pause_s and face != "client":
            assert await problems(node) == [("subscription_stopped", face == "app")]
        await node.streams.create("orders", ["orders.>"])
        await node.publish("orders.new", 2)
        await cluster.advance(10)
        assert (seen, await problems(node)) == ([1, 2], [])


@virtual
async def test_a_removed_group_stays_removed_and_its_app_is_not_ready():
    async with ordering(events=[1]) as cluster:
        worker = await cluster.start("worker", consuming(seen := []))
        await cluster.advance(1)
        await ask(worker, "group.delete", group="billing")
        await cluster.advance(30)
        assert (seen, await problems(worker)) == ([1], [("subscription_stopped", True)])


@virtual
async def test_an_app_with_two_patterns_under_one_name_does_not_start():
    app = consuming([], "orders.new")
    app.subscribe("orders.paid", durable="billing")(collect([]))
    async with ordering() as cluster:
        with pytest.raises(fdn.ConfigError, match="two subscriptions have durable='billing'"):
            await cluster.start("worker", app)


@virtual
async def test_a_new_group_of_an_app_begins_now_when_its_node_has_started():
    async with ordering(events=[0]) as cluster:
        app = consuming(seen := [], since="now")
        app.stream("orders", ["orders.>"])
        worker = await cluster.start("worker", app)
        await worker.publish("orders.new", 1)
        await cluster.advance(2)
        assert seen == [1]


@pytest.mark.parametrize("ending", ["rollout", "command", "failover"])
@virtual
async def test_a_widened_group_handles_the_events_that_it_has_passed_in_the_rollout(ending):
    async with ordering(events=[1], consumers={"unacked_max": 2}) as cluster:
        old_seen, new_seen = [], []
        old = await cluster.start("old", consuming(old_seen, "orders.new"), stateless=True)
        await cluster[0].publish("orders.paid", "before the rollout")
        await cluster.advance(1)
        new = await cluster.start("new", consuming(new_seen), stateless=True)
        for number in range(2, 10):
            await new.publish("orders.paid" if number % 4 else "orders.new", number)
        await cluster.advance(1)
        if ending == "failover":
            await new.stop()
            await old.stop()
            await cluster[0].stop()
            await cluster.start("n1")
            await cluster.start("new")
        elif ending == "command":
            await new.streams.update_group("orders", "billing", pattern="orders.>")
        else:
            await old.stop()
        await cluster.advance(10)
        assert (old_seen, new_seen) == ([1, 4, 8], [2, 3, 5, 6, 7, 9])
        assert await group(cluster["n1"], "lag", "expired") == [0, 0]


@virtual
async def test_a_widened_group_handles_what_its_node_publishes_before_the_group_has_changed():
    async with ordering() as cluster:
        await (await cluster[0].subscribe("orders.new", collect([]), durable="billing")).close()
        new = await cluster.start("new", consuming(seen := []))
        await new.publish("orders.paid", 1)
        await cluster.advance(2)
        assert seen == [1]
