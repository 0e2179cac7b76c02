from typing import Any
from unittest import mock

import pytest

from fdn.errors import Unreachable
from fdn.hosting.processes import member_views
from fdn.hosting.processes.member_views import MemberViewClient, describe_changes, is_converged


def row(node: str, status: str = "alive", **other: Any) -> dict[str, Any]:
    return {
        "node": node,
        "name": node,
        "status": status,
        "incarnation": [1, 0],
        "reachable": status == "alive",
        "reason": "",
        "state": "serving",
        **other,
    }


def test_a_view_is_whole_when_it_holds_exactly_these_as_reachable():
    assert is_converged([row("a"), row("b")], ["b", "a"])
    assert is_converged([row("a"), row("b"), row("old", "left")], ["a", "b"])
    assert not is_converged([row("a"), row("b", "suspect")], ["a", "b"])
    assert not is_converged([row("a"), row("b", reachable=False)], ["a", "b"])
    assert not is_converged([row("a"), row("b"), row("c")], ["a", "b"])


def test_no_change_prints_no_line():
    assert describe_changes([row("a")], [row("a", incarnation=[1, 4], rtt_us=17.0)]) == []


@pytest.mark.parametrize(
    ("before", "after", "line"),
    [
        (row("a"), row("a", "dead", reason="no ack"), "a is dead (no ack), was alive"),
        (row("a", "dead"), row("a", incarnation=[2, 0]), "a is alive, was dead"),
        (row("a"), row("a", incarnation=[2, 0]), "a is alive, was alive"),
        (row("a"), row("a", state="stalled"), "a is stalled, was serving"),
    ],
)
def test_a_change_is_a_line(before: dict[str, Any], after: dict[str, Any], line: str):
    assert describe_changes([before], [after]) == [line]


def test_a_newcomer_is_a_line():
    assert describe_changes([row("a")], [row("a"), row("b")]) == ["b is alive, new here"]


def test_a_view_without_a_reachable_node_reports_it_and_can_poll_again():
    eye = MemberViewClient("tcp://127.0.0.1:1", "fdn")
    for _ in range(2):
        with pytest.raises(Unreachable):
            eye.fetch()
    eye.close()


@pytest.mark.parametrize(("last", "wanted"), [("alive", (5.0, "")), ("dead", (0.0, "n1 dead"))])
def test_polling_ends_with_the_time_or_the_last_view(last, wanted):
    eye, stop = mock.Mock(), mock.Mock()
    eye.fetch.side_effect = [Unreachable("gone"), [{"name": "n1", "status": last}]]
    stop.is_set.side_effect = [False, False, True]
    with mock.patch.multiple(member_views, MemberViewClient=lambda *args: eye, time=mock.Mock(monotonic=lambda: 5.0)):
        assert member_views._poll("", "c", lambda rows: rows[0]["status"] == "alive", 9.0, stop, "") == wanted
    eye.close.assert_called_once()
