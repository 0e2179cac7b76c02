import asyncio

import pytest

import fdn
from fdn.settings import CallSettings
from fdn.testing import Cluster, until, virtual


def reasons(result):
    return {name: why.reason for name, why in result.missing.items()}


def now():
    return asyncio.get_running_loop().time()


def plant(cluster, *outcomes):
    """Let each node answer `fdn.test` with an outcome after a delay."""
    for node, (delay_s, outcome) in zip(cluster.nodes, outcomes, strict=True):

        async def answer(payload, delay_s=delay_s, outcome=outcome):
            await asyncio.sleep(delay_s)
            if isinstance(outcome, Exception):
                raise outcome
            return outcome

        node._control.requests.handlers["fdn.test"] = answer


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("topology", ["full-mesh", "hyparview"])
@virtual
async def test_every_member_is_accounted_for_at_the_deadline(topology):
    async with Cluster(10, topology=topology) as cluster:
        faults = [(60, 0), (0, fdn.Denied("no")), (0, fdn.Unreachable("its own trouble")), (0, b"x" * 2000)]
        plant(cluster, *[(0, 1)] * 6, *faults)
        await cluster["n5"].stop()
        cluster.kill("n6")  # the asking node learns of this death while it waits
        began = now()
        result = await cluster[0].ask_all("fdn.test", timeout="5s", bytes_max=1000)
        assert now() - began == pytest.approx(5, abs=0.01)
        assert result.answers == {"n1": 1, "n2": 1, "n3": 1, "n4": 1}
        assert str(result) == (
            "4 of 10 members answered; missing: "
            "n10 (too_large), n5 (left), n6 (dead), n7 (silent), n8 (denied), n9 (failed)"
        )


@virtual
async def test_a_death_ends_the_wait_and_a_successor_replaces_the_dead_member():
    async with Cluster(2, data_dir="") as cluster:
        cluster.kill(1)
        began = now()
        assert reasons(await cluster[0].ask_all("fdn.node.ping", timeout=60)) == {"n2": "dead"}
        assert now() - began < 5
        await cluster.start("n2")
        await until(lambda: len(cluster[0].members()) == 3)
        assert str(await cluster[0].ask_all("fdn.node.ping")) == "2 of 2 members answered"


@virtual
async def test_replies_are_merged_as_they_arrive_within_one_budget_of_bytes():
    async with Cluster(3) as cluster:
        plant(cluster, (3, "a" * 40), (1, "b" * 40), (2, "c" * 40))
        began = now()

        def merge(merged, member, answer):
            return [*merged, (member.name, answer[0], round(now() - began))]

        result = await cluster[0].ask_all("fdn.test", merge=merge, initial=[], bytes_max=100)
        assert result.merged == [("n2", "b", 1), ("n3", "c", 2)]
        assert (result.answered, result.answers, reasons(result)) == (("n2", "n3"), {}, {"n1": "too_large"})
        with pytest.raises(ZeroDivisionError):
            await cluster[0].ask_all("fdn.test", merge=lambda *_: 1 / 0)
        assert not cluster[0]._control.requests._pending


@virtual
async def test_the_window_paces_requests_and_silent_members_do_not_block_it():
    async with Cluster(4, calls=CallSettings(ask_all_concurrency=1)) as cluster:
        plant(cluster, (60, 0), (60, 0), (60, 0), (0, 0))
        began, names = now(), ["n1", "n2", "n3", "n4"]
        result = await cluster[0].ask_all("fdn.test", members=names, timeout=8, merge=lambda *_: now() - began)
        assert result.merged == pytest.approx(3, abs=0.01)
        assert reasons(result) == dict.fromkeys(names[:3], "silent")


@virtual
async def test_members_are_selected_and_arguments_are_checked():
    async with Cluster(2) as cluster:
        node = cluster[0]
        for members, answered, missing in [
            ("n2", ("n2",), {}),
            (["n1", node.id, "n9"], ("n1",), {"n9": "unknown"}),
            (lambda member: not member.me, ("n2",), {}),
            ([], (), {}),
        ]:
            result = await node.ask_all("fdn.node.ping", members=members)
            assert (result.answered, reasons(result)) == (answered, missing)
        assert reasons(await node.ask_all("fdn.nothing")) == {"n1": "failed", "n2": "failed"}
        bad = {"request": "a.b", "payload": node, "members": 3, "merge": until, "timeout": 0, "bytes_max": 0}
        for name, value in bad.items():
            with pytest.raises(fdn.BadRequest, match=name):
                await node.ask_all(**{"request": "fdn.node.ping", name: value})


@pytest.mark.long
@pytest.mark.parametrize("topology", ["hyparview", "client-server"])
@virtual
async def test_members_without_a_link_to_the_requesting_node_reply(topology):
    async with Cluster(topology=topology) as cluster:
        for number in range(1, 13):
            await cluster.start(f"n{number}", tags=["server"] if number < 3 else [])
        await cluster.settle()
        node = cluster["n12"]
        distant = [member.name for member in node.members() if not member.neighbour and not member.me]
        assert len(distant) >= 3
        cluster.kill(distant[-1])
        result = await node.ask_all("fdn.node.ping", timeout=10)
        assert (len(result.answered), reasons(result)) == (11, {distant[-1]: "dead"})
