import random

import pytest

from fdn.services.dependencies.graph import DependencyGraph, service_of

SHOP = [("web", "orders"), ("orders", "stock"), ("orders", "billing"), ("billing", "stock"), ("@n1", "web")]


@pytest.fixture
def shop() -> DependencyGraph:
    return DependencyGraph(SHOP, {"web": 2, "orders": 2, "billing": 1, "stock": 1, "idle": 1})


@pytest.mark.parametrize(
    ("target", "service"),
    [
        ("math.add", "math"),
        ("math", "math"),
        ("west.math.add@n1", "west.math"),
        ("who@n1", "who"),
        ("gone.method", "gone"),
        ("gone", "gone"),
    ],
)
def test_a_target_belongs_to_the_longest_name_that_is_offered(target: str, service: str):
    assert service_of(target, ["math", "west", "west.math", "who"]) == service


def test_a_leaf_takes_everybody_above_with_it(shop: DependencyGraph):
    assert shop.impact("stock") == {"billing": 1, "orders": 1, "web": 2, "@n1": 3}
    assert list(shop.impact("stock")) == ["billing", "orders", "web", "@n1"]
    assert shop.impact("web") == {"@n1": 1}
    assert shop.impact("idle") == {}
    assert shop.critical() == [("stock", 4), ("billing", 3), ("orders", 2), ("web", 1)]


def test_circles_are_found(shop: DependencyGraph):
    assert shop.cycles() == []
    round_trip = DependencyGraph([*SHOP, ("stock", "orders"), ("a", "b"), ("b", "a"), ("a", "a")], {})
    assert round_trip.cycles() == [["a", "b"], ["billing", "orders", "stock"]]
    assert '  "stock" -> "orders" [color=red];' in list(round_trip.dot())
    assert '  "@n1" [shape=box];' in list(shop.dot())


def test_a_long_chain_needs_no_stack():
    chain = DependencyGraph([(f"s{n}", f"s{n + 1}") for n in range(5000)], {})
    assert chain.cycles() == []
    assert len(chain.impact("s5000")) == 5000


def test_cycles_are_the_services_that_reach_each_other():
    rng = random.Random(7)
    for _ in range(200):
        names = [f"s{n}" for n in range(7)]
        graph = DependencyGraph(
            [(rng.choice(names), rng.choice(names)) for _ in range(rng.randrange(14))], dict.fromkeys(names, 1)
        )
        reached = {name: set(graph.impact(name)) for name in names}
        together = {frozenset({one, *(other for other in reached[one] if one in reached[other])}) for one in names}
        assert {frozenset(part) for part in graph.cycles()} == {part for part in together if len(part) > 1}
