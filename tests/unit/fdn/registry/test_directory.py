import types
from typing import Any

import msgspec
import pytest

from fdn.errors import BadRequest, NotFound, Unreachable
from fdn.messages.offers import Offer, Offers, encode_offers
from fdn.messages.route_directory import Route
from fdn.registry.routing_table import RegistryDirectory
from fdn.runtime.membership.view import Member, NodeState, View

MATH = Offers((Offer("math", ("add", "sub")), Offer("who")))


def member(name: str, **facts: Any) -> Member:
    given = {"status": "alive", "incarnation": (1, 0), "endpoints": {}, "tags": {}} | facts
    return Member(node=f"{name}-id", name=name, **given)


def view(*members: Member, offers: Offers = MATH) -> View:
    return View(
        types.MappingProxyType({m.node: m for m in members}),
        types.MappingProxyType({m.node: encode_offers(offers) for m in members if m.status in ("alive", "suspect")}),
    )


def directory(*members: Member) -> RegistryDirectory:
    made = RegistryDirectory()
    made.on_view(view(*members))
    return made


def taken(route: Route, count: int) -> list[str]:
    return [route.next().removesuffix("-id") for _ in range(count)]


def test_nodes_take_turns():
    made = directory(member("a"), member("b"), member("c"))
    turns = taken(made.route("math.add"), 6)
    assert sorted(turns[:3]) == ["a", "b", "c"]
    assert turns[:3] == turns[3:]
    assert made.route("math.add").to == "math.add"


def test_a_change_does_not_always_favour_the_same_node():
    made = directory(member("a"), member("b"))
    made.route("math.add")
    firsts = set()
    for _ in range(4):
        made.on_view(view(member("a"), member("b")))
        firsts.add(made.route("math.add").next())
    assert len(firsts) == 2


def test_failed_instances_are_skipped():
    route = directory(member("a"), member("b"), member("c")).route("math.add")
    assert {route.next_but(["a-id", "b-id"]) for _ in range(5)} == {"c-id"}
    assert route.next_but(["a-id", "b-id", "c-id"]) in ("a-id", "b-id", "c-id")


@pytest.mark.parametrize(
    ("facts", "serves"),
    [
        ({}, True),
        ({"status": "suspect"}, False),
        ({"state": NodeState.STALLED}, False),
        ({"state": NodeState.WEDGED}, False),
        ({"state": NodeState.DRAINING}, False),
        ({"status": "dead"}, False),
        ({"status": "left"}, False),
    ],
)
def test_an_unhealthy_instance_is_avoided_while_others_are_healthy(facts: dict[str, Any], serves: bool):
    made = directory(member("a"), member("b", **facts))
    assert ("b" in taken(made.route("math.add"), 4)) is serves


@pytest.mark.parametrize("facts", [{"status": "suspect"}, {"state": NodeState.STALLED}])
def test_an_instance_that_may_yet_reply_is_called_when_no_other_serves(facts: dict[str, Any]):
    assert taken(directory(member("a"), member("b", **facts), member("c", **facts)).route("math.add"), 2) == ["a", "a"]
    assert sorted(taken(directory(member("b", **facts), member("c", **facts)).route("math.add"), 2)) == ["b", "c"]


def test_a_dead_member_offers_nothing():
    with pytest.raises(NotFound, match=r"no node offers 'math\.add'"):
        directory(member("b", status="dead")).route("math.add")


@pytest.mark.parametrize(
    ("state", "why"), [(NodeState.WEDGED, "its event loop is blocked"), (NodeState.DRAINING, "its node drains")]
)
def test_where_nobody_takes_calls_a_later_one_may_find_somebody(state: NodeState, why: str):
    with pytest.raises(
        Unreachable, match=rf"none of the 1 that offer 'math\.add' takes calls now \(b: .*{why}"
    ) as found:
        directory(member("b", state=state)).route("math.add")
    assert found.value.retryable


def test_a_change_of_load_does_not_begin_the_turns_anew():
    made = directory(member("a"), member("b"))
    route = made.route("math.add")
    busy = Offers((Offer("math", ("add", "sub"), load=5), Offer("who")))
    made.on_view(view(member("a"), member("b"), offers=busy))
    assert made.route("math.add") is route
    made.on_view(view(member("a"), member("b"), offers=Offers((Offer("math", ("add",), weight=5),))))
    assert made.route("math.add") is not route


def test_one_node_by_name_or_id():
    made = directory(member("a"), member("b"), member("c", status="dead", reason="no answer"))
    for target in ("math.add@b", "math.add@b-id"):
        assert made.route(target).nodes == ("b-id",)
        assert made.route(target).to == "math.add"
    with pytest.raises(NotFound, match="no member is named 'z'"):
        made.route("math.add@z")
    with pytest.raises(Unreachable, match="node 'c' is dead: no answer"):
        made.route("math.add@c")


def test_a_route_to_one_node_is_kept_until_the_cluster_changes():
    made = directory(member("a"), member("b"))
    route = made.route("math.add@b")
    assert made.routes["math.add@b"] is route
    assert made.route("math.none@b").nodes == ("b-id",)  # it may know of it before we do
    assert list(made.routes) == ["math.add@b"]
    made.on_view(view(member("a"), member("b", status="dead", reason="no answer")))
    with pytest.raises(Unreachable):
        made.route("math.add@b")


def test_did_you_mean():
    made = directory(member("a"))
    for wrong, hint in (
        ("math.ad", "did you mean 'math.add'"),
        ("math.multiply_matrices", "'math' has math.add, math.sub"),
        ("nothing", "fdn service ls"),
    ):
        with pytest.raises(NotFound) as caught:
            made.route(wrong)
        assert hint in caught.value.hint


def test_before_the_first_view_nobody_serves():
    made = RegistryDirectory()
    assert made.offers() == {}
    for target in ("math.add", "math.add@a"):
        with pytest.raises(NotFound):
            made.route(target)


def test_offers_by_node():
    made = directory(member("a"), member("b", status="dead"))
    assert made.offers() == {"a-id": MATH.services}


def test_offers_that_cannot_be_read_are_none():
    made = RegistryDirectory()
    made.on_view(View({"a-id": member("a")}, {"a-id": msgspec.msgpack.encode("nonsense")}))
    assert made.offers() == {"a-id": ()}


def test_offers_of_somebody_who_is_no_member_count_for_nothing():
    made = RegistryDirectory()
    made.on_view(View({}, {"a-id": encode_offers(MATH)}))
    with pytest.raises(NotFound):
        made.route("math.add")


def test_a_route_follows_the_view():
    made = directory(member("a"), member("b"))
    made.route("math.add")
    made.on_view(view(member("b")))
    assert taken(made.route("math.add"), 3) == ["b"] * 3
    made.on_view(view())
    with pytest.raises(NotFound):
        made.route("math.add")


def tagged(**capabilities: str) -> RegistryDirectory:
    """Members by name, each with a function `who` that has these capabilities, joined by commas."""
    made = RegistryDirectory()
    made.on_view(tagged_view(**capabilities))
    return made


def tagged_view(**capabilities: str) -> View:
    offers = {
        f"{name}-id": encode_offers(Offers((Offer("who", capabilities=tuple(words.split(","))),)))
        for name, words in capabilities.items()
    }
    return View({f"{name}-id": member(name) for name in capabilities}, offers)


def test_a_route_by_what_instances_can_do():
    made = tagged(a="cpu", b="cpu,gpu", c="cpu,gpu,ssd")
    assert sorted(made.route_matching("who", "gpu").nodes) == ["b-id", "c-id"]
    assert made.route_matching("who", "gpu & ssd?").only == "c-id"
    assert len(made.route_matching("who", "cpu & tpu?").nodes) == 3
    assert made.route_matching("who", "gpu") is made.route_matching("who", "gpu")


def test_a_route_by_match_follows_the_view():
    made = tagged(a="cpu", b="gpu")
    assert made.route_matching("who", "gpu").only == "b-id"
    made.on_view(tagged_view(a="gpu", b="cpu"))
    assert made.route_matching("who", "gpu").only == "a-id"


def test_a_query_without_a_match_reports_the_existing_instances():
    made = tagged(a="cpu", b="gpu")
    with pytest.raises(NotFound, match="none of the 2 that offer 'who' matches 'tpu'; they have cpu, gpu"):
        made.route_matching("who", "tpu")
    with pytest.raises(NotFound, match="no node offers 'why'; did you mean 'who'"):
        made.route_matching("why", "gpu")
    with pytest.raises(BadRequest, match="pass either an instance or match="):
        made.route_matching("who@a", "gpu")


def test_routes_by_match_are_bounded():
    made = tagged(a="cpu", b="gpu")
    for number in range(3000):
        made.route_matching("who", f"weight<{number + 2}")
    assert sum(map(len, made._matching.values())) <= 1024
