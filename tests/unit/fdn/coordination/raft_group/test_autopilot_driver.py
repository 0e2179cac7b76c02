"""Who may hold the log, as far as membership tells."""

from typing import Any

from fdn.consensus.autopilot import Candidate
from fdn.consensus.identity import NodeId
from fdn.coordination.raft_group.autopilot_driver import candidates
from fdn.runtime.membership.view import Member, Standing


def member(node: str, status: str = "alive", standing: Standing | None = None, **given: Any) -> Member:
    fields = {"name": node, "tags": {}, **given}
    return Member(node=node, status=status, incarnation=(1, 0), endpoints={}, standing=standing, **fields)


def known(*members: Member, foreign: str = "", holders: str = "") -> dict[str, Candidate]:
    found = candidates({it.node: it for it in members}, set(foreign), [NodeId(node) for node in holders])
    return {str(node): candidate for node, candidate in found.items()}


def test_who_can_and_is_here():
    able = Standing(cluster_id="1")
    assert known(member("a", standing=able, tags={"zone": "z"}), member("b", "suspect", able), member("c", "left")) == {
        "a": Candidate(alive=True, zone="z"),
        "b": Candidate(alive=False),
    }
    assert known(member("a", standing=Standing(aside=True)), member("b", standing=able), foreign="b") == {}


def test_of_a_dead_member_it_is_forgotten_what_it_said():
    assert known(member("a", "dead"), member("b", "dead"), holders="a") == {"a": Candidate(alive=False)}


def test_who_came_back_under_a_new_id_never_comes_back_under_the_old_one():
    before, after = member("a", "dead", name="n1"), member("b", name="n1", standing=Standing())
    assert known(before, after, holders="a") == {"b": Candidate(alive=True)}
