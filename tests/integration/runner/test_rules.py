"""Each rule of the runner, for each kind in each place. `docs/how-to/where-code-runs.md` gives the rules."""

import json
import os
import re
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import fdn
import fdn.sync
from fdn.workers.pool import WorkerPool
from tests.integration.runner import kinds

CELLS = [(kind, place) for kind, places in kinds.PLACES.items() for place in places]
WITH_LIMITS = ("service", "subscription", "task", "step")  # the other kinds run one function at a time anyway
WITHOUT_TIMEOUT = (("service", "loop"), ("service", "thread"), ("subscription", "loop"))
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

    def run(self, kind: str, place: str, order: dict[str, Any], *, is_limited: bool = False) -> Any:
        """Run the function, and return its result if the kind has one. `is_limited` runs one function at a time."""
        node, name = self.node, f"{kind}-{place}"
        if is_limited and kind in WITH_LIMITS:
            name = f"limited-{name}"
            kind = "task" if kind == "step" else kind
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

    def problems(self, kind: str, count: int) -> list[fdn.Problem]:
        """Wait for at least `count` problems of a kind."""
        node, ends_at, found = self.node, time.monotonic() + 20, list[fdn.Problem]()
        while len(found) < count and time.monotonic() < ends_at:
            found = [it for it in node.problems.ls() if it.kind == kind]
        return found

    def ask(self, kind: str, place: str, action: str) -> Any:
        self.run(kind, place, self.order(action))
        return self.heard()


@pytest.fixture(scope="module")
def stage() -> Iterator[Stage]:
    with (
        tempfile.TemporaryDirectory() as folder,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as inbox,
        fdn.sync.Node(kinds.app, data_dir=":temp:") as node,
    ):
        inbox.bind(f"{folder}/inbox")
        inbox.settimeout(20)
        yield Stage(node, inbox)


@pytest.mark.long(keep_one_in=8)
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


def test_a_run_keeps_its_slot_until_its_code_stops_and_the_next_timeout_starts_then(stage: Stage, tmp_path: Path):
    cells = [(kind, place) for kind, place in CELLS if kind != "child"]  # a child has no second run beside the first
    timed = [it for it in cells if it[0] in WITH_LIMITS and it not in WITHOUT_TIMEOUT]
    os.mkfifo(pipe := tmp_path / "pipe")
    asked_at, first, second = {}, {}, {}
    with ThreadPoolExecutor(2 * len(cells)) as callers:
        for cell in cells:
            asked_at[cell] = time.monotonic()
            first[cell] = callers.submit(stage.run, *cell, stage.order("block", pipe=str(pipe)), is_limited=True)
            assert stage.heard() == "blocked"
        for cell in cells:
            second[cell] = callers.submit(stage.run, *cell, stage.order("when", cell=cell), is_limited=True)
        for cell in timed:
            assert cell[0] == "subscription" or isinstance(first[cell].exception(), fdn.Error), cell
        assert ["act (" in it.reason for it in stage.problems("thread_blocked", 3)] == [True] * 3
        released_at = time.monotonic()
        kinds.loop_gate.set_result(None)
        with open(pipe, "r+b", buffering=0):
            began_at = {tuple(cell): at for cell, at in (stage.heard() for _ in cells)}
    for cell in cells:
        can_be_ended = cell in timed and cell[1] != "thread"
        assert began_at[cell] >= (asked_at[cell] + kinds.TIMEOUT_S if can_be_ended else released_at), cell
        assert second[cell].exception() is None, cell


@pytest.mark.long(keep_one_in=7)
@pytest.mark.parametrize("kind", [kind for kind, place in CELLS if place == "worker"])
def test_an_unstartable_worker_is_a_problem_and_fails_no_run(stage: Stage, kind: str, tmp_path, monkeypatch):
    async def refuse(*_: Any) -> None:
        raise OSError("no memory")

    assert stage.ask(kind, "worker", "where") == "worker"
    monkeypatch.setattr(WorkerPool, "_start_worker", refuse)
    with ThreadPoolExecutor(2) as caller:
        if kind != "child":  # each run of a child has a new process
            caller.submit(stage.run, kind, "worker", stage.order("exit", mark=str(tmp_path / "has_exited")))
            assert stage.heard() == "exits"
        waiting = caller.submit(stage.run, kind, "worker", stage.order("where"))
        assert ["no memory" in it.reason for it in stage.problems("worker_start_failed", 1)] == [True]
        monkeypatch.undo()
        assert stage.heard() == "worker"
        waiting.result()
