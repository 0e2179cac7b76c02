import collections
import types
from collections.abc import Collection, Sequence
from typing import Any

import pytest

from fdn.events.interests import Interests
from fdn.messages.offers import Interest, Offers, decode_interest, encode_offers
from fdn.runtime.data.send_options import Key
from fdn.runtime.membership.view import Member, NodeState, View

ME = "n1"


def interest(pattern: str, queue: str = "", moving: str = "") -> Interest:
    return Interest(pattern, queue, moving=bool(moving))


def view(wants: dict[str, list[str]], **changes: dict[str, Any]) -> View:
    """Members, and what they want: `pattern` or `pattern queue`. `changes` are of the members, by node."""
    usual = {"status": "alive", "incarnation": (1, 0), "endpoints": {}, "tags": {}}
    members = {node: Member(node, node, **usual | changes.get(node, {})) for node in wants}
    offers = {
        node: encode_offers(Offers(interests=tuple(interest(*wish.split()) for wish in wishes)))
        for node, wishes in wants.items()
    }
    return View(types.MappingProxyType(members), types.MappingProxyType(offers))


def interests(wants: dict[str, list[str]], own: list[Interest] = [], **changes: dict[str, Any]) -> Interests:  # noqa: B006
    table = Interests(ME, lambda: {own.pop(0): True for _ in range(len(own))})
    table.on_view(view(wants, **changes))
    return table


def groups(table: Interests, subject: str) -> dict[str, tuple[str, ...]]:
    return {group.name: group.nodes for group in table.route(subject).groups}


def test_only_interested_members_are_selected():
    table = interests({"n2": ["orders.>"], "n3": ["orders.*", "orders.eu"], "n4": ["other"], "n5": []})
    assert set(table.route("orders.eu").nodes) == {"n2", "n3"}
    assert table.route("orders.eu.created").nodes == ("n2",)
    assert table.route("nothing").nodes == ()


def test_the_only_one():
    table = interests({"n2": ["a", "b q"], "n3": ["c"], "n4": ["c"]})
    assert [table.route(subject).only for subject in ("a", "b", "c", "d")] == ["n2", "", "", ""]


def test_a_group_spans_patterns_and_nodes():
    table = interests({"n2": ["a.* q"], "n3": ["a.> q", "a.b other"], "n4": ["a.b"]})
    assert groups(table, "a.b") == {"q": ("n2", "n3"), "other": ("n3",)}
    assert table.route("a.b").nodes == ("n4",)
    assert groups(table, "a.b.c") == {"q": ("n3",)}


def test_turns_are_fair_over_all_subjects():
    table = interests({"n2": ["a.* q"], "n3": ["a.* q"], "n4": ["a.* q"]})
    picked = collections.Counter(table.route(f"a.{number}").groups[0].next() for number in range(300))
    assert picked == {"n2": 100, "n3": 100, "n4": 100}


def test_next_but():
    group = interests({"n2": ["a q"], "n3": ["a q"]}).route("a").groups[0]
    assert group.next_but({"n2"}) == "n3"
    assert group.next_but({"n2", "n3"}) is None


@pytest.mark.parametrize(
    "change",
    [{"state": NodeState.STALLED}, {"state": NodeState.DRAINING}, {"state": NodeState.WEDGED}, {"status": "suspect"}],
    ids=str,
)
def test_a_member_that_is_not_well_is_not_picked_while_another_is(change: dict[str, Any]):
    assert groups(interests({"n2": ["a q"], "n3": ["a q"]}, n2=change), "a") == {"q": ("n3",)}


def test_members_that_may_recover_are_selected_when_none_is_healthy():
    assert groups(interests({"n2": ["a q"]}, n2={"state": NodeState.STALLED}), "a") == {"q": ("n2",)}
    assert groups(interests({"n2": ["a q"]}, n2={"status": "suspect"}), "a") == {"q": ("n2",)}


@pytest.mark.parametrize("change", [{"status": "dead"}, {"status": "left"}, {"state": NodeState.DRAINING}], ids=str)
def test_dead_and_leaving_members_get_nothing(change: dict[str, Any]):
    table = interests({"n2": ["a", "a q"]}, n2=change)
    assert (table.route("a").nodes, table.route("a").groups) == ((), ())


def test_a_draining_member_gets_the_events_of_its_moving_clients_until_another_member_takes_them():
    draining, stalled = {"state": NodeState.DRAINING}, {"state": NodeState.STALLED}
    table = interests({"n2": ["a q moving"]}, n2=draining)
    assert groups(table, "a") == {"q": ("n2",)}
    table.on_view(view({"n2": ["a q moving"], "n3": ["a q"]}, n2=draining, n3=stalled))
    assert groups(table, "a") == {"q": ("n3",)}


def test_a_stalled_plain_subscriber_still_gets_it():
    assert interests({"n2": ["a"]}, n2={"state": NodeState.STALLED}).route("a").nodes == ("n2",)


def test_local_interests_count_at_once_and_as_declared():
    own: list[Interest] = []
    table = interests({ME: ["old"], "n2": ["a q"]}, own)
    assert table.route("old").nodes == ()
    own += [Interest("a"), Interest("a", "q")]
    table.invalidate()
    assert table.route("a").nodes == (ME,)
    assert groups(table, "a") == {"q": (ME, "n2")}


def test_a_changed_record_decodes_only_its_changed_interests(monkeypatch):
    wishes = [f"s{number} q" for number in range(1000)]
    table = interests({"n2": wishes})
    assert groups(table, "s0") == {"q": ("n2",)}
    decoded = []
    monkeypatch.setattr("fdn.events.interests.decode_interest", lambda it: decoded.append(it) or decode_interest(it))
    table.on_view(view({"n2": [*wishes[1:], "t"]}))
    assert (groups(table, "s0"), groups(table, "s1"), table.route("t").nodes) == ({}, {"q": ("n2",)}, ("n2",))
    assert len(set(decoded)) == 2


def test_draining_we_pick_others():
    table = interests({ME: [], "n2": ["a q"]}, [Interest("a", "q"), Interest("a")], n1={"state": NodeState.DRAINING})
    assert groups(table, "a") == {"q": ("n2",)}
    assert table.route("a").nodes == (ME,)


def test_routes_are_kept_until_something_changes_that_concerns_them():
    table = interests({"n2": ["a"], "n3": []})
    kept, routes = table.route("a"), table.routes
    table.on_view(view({"n2": ["a"], "n3": []}, n3={"status": "dead"}))
    assert table.route("a") is kept
    table.on_view(view({"n2": ["b"], "n3": []}))
    assert table.route("a").nodes == ()
    assert table.routes is routes


def test_subjects_with_the_same_matches_share_a_route_unless_one_is_stored():
    table = interests({"n2": ["a.*"], "n3": ["a.3"]})
    table.is_stored = lambda subject: subject == "a.4"
    assert table.route("a.1") is table.route("a.2")
    assert set(table.route("a.3").nodes) == {"n2", "n3"}
    assert [table.route(it).is_stored for it in ("a.4", "a.5")] == [True, False]


def test_subjects_without_end_are_not_kept_without_end():
    table = interests({"n2": ["a.*"]})
    for number in range(10_000):
        table.route(f"a.{number}")
    assert len(table.routes) <= 4096


def test_an_invalid_pattern_is_skipped():
    table = interests({"n2": ["a.>.b", "a.b"]})
    assert table.route("a.b").nodes == ("n2",)
    assert table.route("a.c.b").nodes == ()


class Last:
    """Always the last one."""

    watch = None

    def __init__(self, nodes: Sequence[str]) -> None:
        self.nodes = nodes

    def next(self) -> str:
        return self.nodes[-1]

    def next_but(self, avoid: Collection[str]) -> str:
        return next(node for node in self.nodes if node not in avoid)

    def of_key(self, key: Key) -> None: ...


def test_a_custom_chooser_may_select_the_receiver():
    table = interests({"n2": ["a q"], "n3": ["a q"]})
    table.balance = lambda group, nodes: Last(list(nodes)) if group == "q" else None
    group = table.route("a").groups[0]
    assert [group.next(), group.next(), group.next_but({"n3"}), group.next_but({"n2", "n3"})] == [
        "n3",
        "n3",
        "n2",
        None,
    ]
