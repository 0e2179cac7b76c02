import pytest

import fdn
from fdn.runtime.membership.view import Member, Standing, View
from fdn.services.alerts.outages import consensus_problems, gone_nodes, members_by_name
from fdn.testing import virtual
from tests.unit.fdn.services.alerts.watching import ask, states, watched


def view_of(statuses, **leader):
    standings = [Standing("id", **leader)] + [Standing("id")] * len(statuses)
    return View(
        {
            str(n): Member(str(n), f"n{n}", it, (1, 0), {}, {}, raft_status=standings[n])
            for n, it in enumerate(statuses)
        },
        {},
    )


@pytest.mark.parametrize(
    ("alive", "dead", "subjects"), [(1, 0, []), (4, 1, []), (3, 2, ["margin"]), (2, 2, ["majority"])]
)
def test_consensus_is_in_danger_without_a_spare_voter(alive, dead, subjects):
    view = view_of(["alive"] * alive + ["dead"] * dead, voters=tuple(map(str, range(alive + dead))))
    assert [each.subject for each in consensus_problems(view, "", 0)] == subjects


def test_a_reported_problem_is_an_alert():
    [found] = consensus_problems(view_of(["alive"], voters=("0",), problems={"storage": "the disk failed"}), "", 0)
    assert (found.id, found.reason) == ("consensus:storage@n0", "the disk failed")


def test_a_node_that_left_or_was_replaced_is_not_gone():
    view = view_of(["alive", "left", "dead", "suspect"])
    view.members["old"] = Member("old", "n0", "dead", (1, 0), {}, {})
    view.members["9"] = Member("9", "n9", "alive", (1, 0), {}, {}, state="wedged")
    assert [each.subject for each in gone_nodes(members_by_name(view), 0)] == ["n2", "n9"]


@pytest.mark.long
@virtual
async def test_a_withdrawn_service_is_gone_only_if_it_is_called_and_stays_gone_until_closed():
    async with watched(1) as (cluster, hook):
        node = cluster[0]
        for name in ("retired", "needed"):
            node.serve(name, lambda: None)
            await cluster.advance(2)
            await node.withdraw(name)
        with pytest.raises(fdn.NotFound):
            await node.call("needed")
        await cluster.advance(70)
        assert await states(node) == {"service_gone:needed": "firing"}
        await ask(node, "ack", match="needed", close=True)
        await cluster.advance(5)
        assert hook.told() == hook.told("closed") == ["service_gone:needed"]
        assert await states(node) == {}


@pytest.mark.long
@pytest.mark.parametrize("is_killed", [True, False])
@virtual
async def test_a_silenced_node_raises_no_notification_about_the_redundancy_that_it_takes_away(is_killed):
    async with watched(3) as (cluster, hook):
        node = cluster[0]
        await node.streams.create("orders", "orders.>")
        await cluster.advance(3)
        await ask(node, "silence", match="n3", for_s=70)
        if is_killed:
            cluster.kill("n3")
        else:
            await cluster["n3"].stop()
        await cluster.advance(60)
        silenced = {it.id: it.silenced for it in await node.problems.ls()}
        assert silenced.keys() >= {"consensus:margin", "stream_copies:orders"}
        assert (all(silenced.values()), hook.told()) == (True, [])
        await cluster.advance(15)
        assert ("node_gone:n3" if is_killed else "consensus:margin") in hook.told()


@pytest.mark.parametrize(
    ("status", "is_wanted", "subjects"),
    [({}, True, ["bootstrap"]), ({}, False, []), ({"founds": True}, True, []), ({"expect": 3}, True, [])],
)
def test_wanted_consensus_that_no_node_may_bootstrap_is_a_problem(status, is_wanted, subjects):
    view = View({"0": Member("0", "n0", "alive", (1, 0), {}, {}, raft_status=Standing("", **status))}, {})
    assert [each.subject for each in consensus_problems(view, "", 0, is_wanted=is_wanted)] == subjects


def test_the_advice_for_unrelated_clusters_comes_before_any_that_moves_data():
    view = view_of(["alive"], voters=("0",), problems={"two_groups": "move its data_dir aside"})
    [found] = consensus_problems(view, "", 0)
    assert found.reason.index("unrelated clusters") < found.reason.index("data_dir")
