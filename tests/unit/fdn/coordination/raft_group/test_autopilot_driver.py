"""Who may hold the log, as far as membership tells."""

from typing import Any

from fdn.consensus.autopilot import Candidate
from fdn.consensus.identity import NodeId
from fdn.coordination.raft_group.autopilot_driver import candidates
from fdn.runtime.membership.view import Member, Standing
from fdn.testing import Cluster, virtual


def member(node: str, status: str = "alive", standing: Standing | None = None, **given: Any) -> Member:
    fields = {"name": node, "tags": {}, **given}
    return Member(node=node, status=status, incarnation=(1, 0), endpoints={}, raft_status=standing, **fields)


def known(*members: Member, foreign: str = "", holders: str = "") -> dict[str, Candidate]:
    found = candidates({it.node: it for it in members}, set(foreign), [NodeId(node) for node in holders])
    return {str(node): candidate for node, candidate in found.items()}


def test_candidates_are_the_eligible_members_that_have_not_left():
    able = Standing(cluster_id="1")
    assert known(member("a", standing=able, tags={"zone": "z"}), member("b", "suspect", able), member("c", "left")) == {
        "a": Candidate(alive=True, zone="z"),
        "b": Candidate(alive=False),
    }
    assert known(member("a", standing=Standing(aside=True)), member("b", standing=able), foreign="b") == {}


def test_a_dead_member_is_a_candidate_only_if_it_holds_the_log():
    assert known(member("a", "dead"), member("b", "dead"), holders="a") == {"a": Candidate(alive=False)}


def test_a_member_that_returned_under_a_new_id_never_returns_under_the_old_one():
    before, after = member("a", "dead", name="n1"), member("b", name="n1", standing=Standing())
    assert known(before, after, holders="a") == {"b": Candidate(alive=True)}


@virtual
async def test_idle_voters_scan_the_members_only_after_a_change(monkeypatch):
    scans = []

    def count_scan(*arguments):
        scans.append(None)
        return candidates(*arguments)

    async with Cluster(3) as cluster:
        await cluster[0].kv.put("key", "value")
        await cluster.advance(20)
        monkeypatch.setattr("fdn.coordination.raft_group.autopilot_driver.candidates", count_scan)
        await cluster.advance(5)
        assert not scans
        cluster.kill("n3")
        await cluster.advance(3)
        assert scans
