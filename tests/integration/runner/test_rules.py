"""Each rule of the runner, for each kind in each place. `docs/how-to/where-code-runs.md` has this table."""

import json
import os
import re
import select
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import fdn
import fdn.sync
from tests.integration.runner import kinds

CELLS = [(kind, place) for kind, places in kinds.PLACES.items() for place in places]
WITHOUT_HEADERS = ("timer", "model")  # a timer has no sender, and a batch has several


class Stage:
    """A node with `kinds.app`, and the socket on which the functions report."""

    def __init__(self, node: fdn.sync.Node, inbox: socket.socket) -> None:
        self.node = node
        self.inbox = inbox

    def order(self, action: str, **more: Any) -> dict[str, Any]:
        return {"action": action, "address": self.inbox.getsockname(), "pid": os.getpid(), "items": [], **more}

    def heard(self) -> Any:
        return json.loads(self.inbox.recv(4096))

    def run(self, kind: str, place: str, order: dict[str, Any]) -> Any:
        """Run the function, and return its result if the kind has one."""
        node, name = self.node, f"{kind}-{place}"
        ways: dict[str, Callable[[], Any]] = {
            "service": lambda: node.call(name, order, timeout=20),
            "model": lambda: node.call(name, order, timeout=20),
            "subscription": lambda: node.publish(name, order),
            "timer": lambda: kinds.timer_orders.append(json.loads(json.dumps(order))),
            "task": lambda: node.submit(name, order).result(timeout=20),
            "step": lambda: node.submit("steps", place, order).result(timeout=20),
            "actor": lambda: node.actor(name, "key", timeout=20).act(order),
            "child": lambda: node.spawn(name, order, restart="temporary"),
        }
        return ways[kind]()

    def ask(self, kind: str, place: str, action: str) -> Any:
        self.run(kind, place, self.order(action))
        return self.heard()


@pytest.fixture(scope="module")
def stage() -> Iterator[Stage]:
    with (
        tempfile.TemporaryDirectory() as folder,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as inbox,
        fdn.sync.Node(kinds.app, bind="tcp://127.0.0.1:0") as node,
    ):
        inbox.bind(f"{folder}/inbox")
        inbox.settimeout(20)
        yield Stage(node, inbox)


@pytest.mark.parametrize(("kind", "place"), CELLS)
def test_each_rule_holds_for_each_kind_in_each_place(stage: Stage, kind: str, place: str):
    assert stage.ask(kind, place, "where") == place

    with fdn.headers({"tenant": "acme"}):
        assert stage.ask(kind, place, "hook") == [kind, None if kind in WITHOUT_HEADERS else "acme"]

    order = stage.order("change")
    result = stage.run(kind, place, order)
    assert (stage.heard(), order["items"]) == ([1], [])
    assert kind != "step" or result == []

    if kind in ("subscription", "timer", "child"):
        stage.run(kind, place, stage.order("raise"))
    else:
        with pytest.raises(fdn.RemoteError, match="OddError"):
            stage.run(kind, place, stage.order("raise"))
    assert stage.heard() == "OddError: odd"

    if place != "loop" and kind != "model":
        assert stage.ask(kind, place, "node") == ["inner", "inner", None]
    if place != "loop" and kind != "child":  # each run of a child has a new process
        assert stage.ask(kind, place, "spoil") == "spoiled"
        assert (stage.ask(kind, place, "where"), stage.heard()) == ("closed", place)


@pytest.mark.parametrize(("name", "place"), [("returns", "loop"), ("awaits", "worker")])
def test_a_returned_coroutine_runs_on_a_loop_inside_the_hooks(stage: Stage, name: str, place: str):
    assert stage.ask("task", name, "where") == place
    assert stage.ask("task", name, "hook") == ["task", None]


def test_the_manual_has_the_same_table():
    page = (Path(__file__).parents[3] / "docs/how-to/where-code-runs.md").read_text()
    rows = re.findall(r"^\| (\w+) \|(.*)\|(.*)\|(.*)\|$", page.partition("## Rules")[0], re.MULTILINE)[1:]
    places = ("loop", "thread", "worker")
    shown = [(kind, place) for kind, *cells in rows for place, it in zip(places, cells, strict=True) if it != " no "]
    assert shown == CELLS


def test_headers_reach_an_alarm_and_leave_a_client(stage: Stage):
    with fdn.sync.Client(stage.node.endpoint) as client, fdn.headers({"tenant": "acme"}):
        client.actor("actor-loop", "alarmed").later(stage.order("hook"))
        assert stage.heard() == ["actor", "acme"]
        client.cast("service-loop", stage.order("hook"), headers={"other": "x"})
        assert stage.heard() == ["service", "acme"]
        client.publish("subscription-loop", stage.order("hook"))
        assert stage.heard() == ["subscription", "acme"]
        assert client.call("tenant", headers={"tenant": "own"}) == "own"


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("name", ["drop-loop", "drop-thread", "task", "actor"])
def test_a_plain_def_that_drops_a_coroutine_fails(stage: Stage, name: str):
    ways: dict[str, Callable[[], Any]] = {
        "task": lambda: stage.node.submit("drop").result(timeout=20),
        "actor": lambda: stage.node.actor("actor-loop", "key").drop(),
    }
    with pytest.raises(fdn.Error, match=r"fdn\.sync\.Node"):
        ways.get(name, lambda: stage.node.call(name))()


def test_a_blocked_thread_keeps_its_share_and_shows_its_stack(stage: Stage, tmp_path: Path):
    node = stage.node
    starts: dict[str, Callable[[dict[str, Any]], Any]] = {
        "block-task": lambda order: node.submit("block-task", order),
        "block-step": lambda order: node.submit("block-step", order),
        "block-subscription": lambda order: node.publish("block-subscription", order),
        "block-service": lambda order: node.cast("block-service", order),
    }
    runs = []
    for name, start in starts.items():
        os.mkfifo(tmp_path / name)
        if name == "block-service":
            with pytest.raises(fdn.DeadlineExceeded):
                node.call(name, stage.order("block", pipe=str(tmp_path / name)), timeout=0.3)
        else:
            runs.append(start(stage.order("block", pipe=str(tmp_path / name))))
        assert stage.heard() == "blocked"
        start(stage.order("where"))
    for run in runs[:2]:
        with pytest.raises(fdn.DeadlineExceeded, match="has passed its timeout"):
            run.result(timeout=20)
    ends_at, found = time.monotonic() + 20, list[fdn.Problem]()
    while len(found) < len(starts) and time.monotonic() < ends_at:
        found = [it for it in node._do(lambda: node._node._parts.problems("data")) if it.kind == "thread_blocked"]
    assert [("act (" in it.reason) for it in found] == [True] * len(starts)
    assert select.select([stage.inbox], [], [], 0)[0] == []
    for name in starts:
        (tmp_path / name).write_bytes(b"")
        assert stage.heard() == "thread"
