import random

import pytest

from fdn.registry.index import Change, InstanceIndex
from fdn.registry.instance import Instance


def one(service: str, node: str, **facts: object) -> Instance:
    return Instance(service, node, node, **facts)  # type: ignore[arg-type]


def test_changes_are_reported_and_unchanged_instances_stay_the_same_object():
    index = InstanceIndex()
    math, who = one("math", "a"), one("who", "a")
    assert index.put("a", [math, who]) == [Change(None, math), Change(None, who)]
    loaded = one("math", "a", load=0.5)
    assert index.put("a", [loaded, one("who", "a")]) == [Change(math, loaded)]
    assert index.instances("who")[0] is who
    assert index.put("a", [loaded]) == [Change(who, None)]
    assert index.put("a", [loaded]) == []


def test_revision_grows_with_changes_only():
    index = InstanceIndex()
    assert index.revision == 0
    index.put("a", [one("math", "a")])
    index.put("a", [one("math", "a")])
    assert index.revision == 1


def test_a_snapshot_does_not_change():
    index = InstanceIndex()
    index.put("b", [one("math", "b")])
    before = index.services()
    assert index.services() is before
    index.put("a", [one("math", "a"), one("db", "a")])
    assert {name: len(found) for name, found in before.items()} == {"math": 1}
    assert {name: [i.node for i in found] for name, found in index.services().items()} == {
        "db": ["a"],
        "math": ["a", "b"],
    }
    with pytest.raises(TypeError):
        before["math"] = ()  # type: ignore[index]


def test_targets_follow_the_methods():
    index = InstanceIndex()
    index.put("a", [one("math", "a", methods=("add", "sub"))])
    assert index.hints.starting_with("", 8) == ["math.add", "math.sub"]
    index.put("a", [one("math", "a", methods=("add",))])
    assert index.hints.starting_with("", 8) == ["math.add"]
    assert index.serving("math.sub") == ()
    index.put("a", [])
    assert index.hints.starting_with("", 8) == []


@pytest.mark.parametrize("seed", range(10))
def test_the_index_agrees_with_a_slow_reference_model(seed: int):
    rng, index, twin = random.Random(seed), InstanceIndex(), {}
    for _ in range(200):
        node = rng.choice("abcd")
        twin[node] = [
            one(service, node, methods=tuple(rng.sample(("x", "y"), rng.randrange(3))), load=rng.choice((0.0, 0.5)))
            for service in rng.sample(("m", "n", "o"), rng.randrange(4))
        ]
        index.put(node, twin[node])
        if rng.random() < 0.5:
            every = sorted((i.service, i.node, i.load) for instances in twin.values() for i in instances)
            assert [(i.service, i.node, i.load) for found in index.services().values() for i in found] == every
            assert [i.node for i in index.serving("m.x")] == sorted(
                i.node for instances in twin.values() for i in instances if i.service == "m" and "x" in i.methods
            )
