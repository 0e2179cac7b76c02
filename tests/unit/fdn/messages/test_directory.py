from collections.abc import Callable, Collection
from typing import Any

from fdn.messages.route_directory import Route
from fdn.runtime.data.send_options import Key, node_of_key


def test_nodes_take_turns_from_the_first_on():
    route = Route("math.add", ["a", "b", "c"], 1)
    assert [route.next() for _ in range(4)] == ["b", "c", "a", "b"]
    assert (route.to, route.only) == ("math.add", "")


def test_one_node_is_the_only():
    assert Route("math.add", ["a"]).only == "a"


def test_failed_nodes_are_skipped():
    route = Route("math.add", ["a", "b", "c"])
    assert {route.next_but(["a", "b"]) for _ in range(5)} == {"c"}
    assert route.next_but(["a", "b", "c"]) in ("a", "b", "c")


class Backwards:
    """Always the last one."""

    watch: Callable[[str, Any], None] | None = None

    def __init__(self, *nodes: str) -> None:
        self.nodes = nodes

    def next(self) -> str:
        return self.nodes[-1]

    def next_but(self, avoid: Collection[str]) -> str:
        return next(node for node in reversed(self.nodes) if node not in avoid)

    def of_key(self, key: Key) -> str | None:
        return self.nodes[0] if key == "first" else None


def test_a_custom_chooser_may_select_the_node():
    route = Route("math.add", ["a", "b", "c"], 0, Backwards("a", "b", "c"))
    assert (route.next(), route.next_but(["c"]), route.pick(key="first")) == ("c", "b", "a")
    assert route.pick(key="other") == node_of_key("other", ["a", "b", "c"])
