"""On stand-ins: small processes that say what a node says when it is ready, and behave as a file tells them to."""

import asyncio
import importlib.util
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from fdn.errors import Conflict, Error
from fdn.hosting.processes import leash, node_supervisor
from fdn.hosting.processes.node_supervisor import (
    INTERRUPTED,
    WorkerOptions,
    WorkerPlan,
    WorkerProcesses,
    WorkerReporter,
    supervise,
)
from fdn.hosting.processes.source_watch import SourceWatch
from fdn.values.backoff import Backoff

STAND_IN = """
import json, os, pathlib, signal, sys
name, joins = sys.argv[1], sys.argv[2:]
mode = pathlib.Path(name + ".mode")
behave = mode.read_text() if mode.exists() else "serve"
signal.signal(signal.SIGTERM, signal.SIG_IGN if behave == "stubborn" else lambda *_: sys.exit(0))
sys.stderr.write("a line of the log\\n")
if behave == "fail":
    sys.stderr.write(json.dumps({"error": {"code": "conflict", "message": "the port is taken"}}) + "\\n")
    sys.exit(8)
if behave == "crash":
    raise RuntimeError("no such luck")
if behave == "chatty":
    print(json.dumps({"event": "ready", "level": "info"}))
    print("x" * 2_000_000 + "\\n{}\\nloading the model", end="", flush=True)
ready = {"event": "ready", "node": name, "name": name, "pid": os.getpid(), "endpoint": "tcp://" + name, "joins": joins}
os.write(1, (json.dumps(ready) + "\\nprinted by the app\\n").encode())  # one write: a kill may follow the report
if behave == "die":
    sys.exit(3)
sys.stdin.read()
"""


class Heard:
    """What the person at the terminal was told, and how long it takes until something is."""

    def __init__(self) -> None:
        self.notes: list[str] = []
        self.rows: list[Sequence[Mapping[str, Any]]] = []
        self._news = asyncio.Event()

    @property
    def voice(self) -> WorkerReporter:
        return WorkerReporter(self.ready, self.note)

    def ready(self, rows: Sequence[Mapping[str, Any]]) -> None:
        self.rows.append(rows)
        self._news.set()

    def note(self, text: str) -> None:
        self.notes.append(text)
        self._news.set()

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(20):
            while not condition():
                self._news.clear()
                await self._news.wait()

    async def noted(self, text: str) -> None:
        await self.until(lambda: any(text in note for note in self.notes))


@pytest.fixture(autouse=True)
def _stand_ins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    def command(module: str, as_json: str, name: str, *joins: str) -> list[str]:
        assert (module, as_json) == ("fdn.cli", "--json")
        return [sys.executable, "-S", "-c", STAND_IN, name, *joins]

    monkeypatch.setattr(leash, "command", command)
    monkeypatch.setattr(node_supervisor, "_BACKOFF", Backoff(0.01, 0.02))


def behave(name: str, how: str) -> None:
    Path(f"{name}.mode").write_text(how)


def order(*names: str, **more: Any) -> WorkerOptions:
    return WorkerOptions([WorkerPlan(name, (name,)) for name in names], **more)


def with_workers(wanted: WorkerOptions, test: Callable[[WorkerProcesses, Heard], Any]) -> Heard:
    async def run() -> Heard:
        heard = Heard()
        some = WorkerProcesses(wanted, heard.note)
        try:
            async with asyncio.timeout(30):
                await test(some, heard)
        finally:
            hurry = asyncio.Event()
            hurry.set()
            await some.stop(hurry)
        assert not any(worker.runs for worker in some.workers)
        return heard

    return asyncio.run(run())


def test_supervised_nodes_join_one_another(capfd: pytest.CaptureFixture[str]):
    async def test(some: WorkerProcesses, heard: Heard) -> None:
        await some.start()
        joins = {row["name"]: row["joins"] for row in some.start_reports()}
        assert joins["a"] == ["--join", "tcp://seed"], "the first is there before the others"
        assert joins["b"][:4] == ["--join", "tcp://seed", "--join", "tcp://a"]
        assert await some.stop(asyncio.Event())
        assert some.start_reports() == []

    with_workers(order("a", "b", "c", seeds=["tcp://seed"]), test)
    out, err = capfd.readouterr()
    assert out.count("printed by the app") == 3
    assert {"[a] a line of the log", "[b] a line of the log"} <= set(err.splitlines())


def test_an_app_may_print_before_its_node_is_ready(capfd):
    async def test(some, heard):
        await some.start()
        assert some.start_reports()[0]["name"] == "a"

    behave("a", "chatty")
    with_workers(order("a"), test)
    log_line = '{"event": "ready", "level": "info"}\n'
    assert capfd.readouterr().out == log_line + "x" * 2_000_000 + "\n{}\nloading the model" + "printed by the app\n"


def test_one_alone_has_no_label(capfd: pytest.CaptureFixture[str]):
    async def test(some: WorkerProcesses, heard: Heard) -> None:
        await some.start()
        assert some.start_reports()[0]["joins"] == ["--alone"]

    with_workers(order("a"), test)
    assert capfd.readouterr().err == "a line of the log\n"


def test_why_one_cannot_start():
    behave("b", "fail")
    behave("c", "crash")

    async def conflict(some: WorkerProcesses, heard: Heard) -> None:
        with pytest.raises(Conflict, match="the port is taken"):
            await some.start()

    async def crash(some: WorkerProcesses, heard: Heard) -> None:
        with pytest.raises(Error, match="worker c ended with status 1 before it was ready"):
            await some.start()

    with_workers(order("a", "b"), conflict)
    with_workers(order("a", "c"), crash)


def test_a_node_that_is_never_ready_is_reported(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(node_supervisor, "_START_TIMEOUT_S", 0.01)
    monkeypatch.setattr(leash, "command", lambda *_: [sys.executable, "-S", "-c", "import sys; sys.stdin.read()"])

    async def test(some: WorkerProcesses, heard: Heard) -> None:
        with pytest.raises(TimeoutError, match="was not ready within"):
            await some.start()
        assert await some.workers[0].ended() == -signal.SIGKILL

    with_workers(order("a"), test)


def test_a_node_that_dies_is_restarted():
    async def test(some: WorkerProcesses, heard: Heard) -> None:
        await some.start()
        before = some.workers[1].ready["pid"]
        keep = asyncio.create_task(some.keep_alive())
        some.workers[1].send(signal.SIGKILL)
        await heard.noted("worker b runs again")
        assert some.workers[1].ready["pid"] != before
        assert some.workers[0].runs
        keep.cancel()

    notes = with_workers(order("a", "b"), test).notes
    assert notes[0] == "worker b was ended by SIGKILL; it is started again in 0.01 s"


def test_a_node_that_leaves_is_let_go_and_one_that_dies_too_often_is_given_up(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(node_supervisor, "_FAILURES_MAX", 2)

    async def test(some: WorkerProcesses, heard: Heard) -> None:
        await some.start()
        behave("b", "fail")
        some.workers[0].send(signal.SIGTERM)
        some.workers[1].send(signal.SIGKILL)
        assert await some.keep_alive() == 1

    notes = with_workers(order("a", "b"), test).notes
    assert "worker a has left" in notes
    assert "worker b: the port is taken" in notes
    assert notes[-2:] == [
        "worker b ended with status 8; after 3 failures it is given up",
        "every worker has ended",
    ]


def test_a_node_that_does_not_exit_is_killed():
    behave("a", "stubborn")

    async def test(some: WorkerProcesses, heard: Heard) -> None:
        await some.start()
        assert not await some.stop(asyncio.Event())
        assert await some.workers[0].ended() == -signal.SIGKILL

    with_workers(order("a", stop_timeout_s=0.2), test)


def test_a_change_replaces_them(tmp_path: Path):
    source = tmp_path / "source"
    source.mkdir()
    app = source / "app.py"

    async def test(some: WorkerProcesses, heard: Heard) -> None:
        watch = SourceWatch([source], poll_s=0.01)
        await some.start()
        first = some.workers[0].ready["pid"]
        reload = asyncio.create_task(some.reload(watch, heard.voice))
        app.write_text("x = 1\n")
        await heard.until(lambda: len(heard.rows) == 1)
        assert heard.rows[0][0]["pid"] != first

        second = some.workers[0].ready["pid"]
        app.write_text("x = (\n")
        await heard.noted("the workers stay as they are")
        assert some.workers[0].ready["pid"] == second, "what cannot be read ends nobody"

        behave("a", "fail")
        app.write_text("x = 22\n")
        await heard.noted("the port is taken; waiting for the next change")
        behave("a", "die")
        app.write_text("x = 333\n")
        await heard.noted("worker a ended with status 3; waiting for the next change")
        behave("a", "serve")
        app.write_text("x = 4444\n")
        await heard.until(lambda: len(heard.rows) == 3 and some.workers[0].runs)
        reload.cancel()

    notes = with_workers(order("a"), test).notes
    assert notes[0] == "app.py changed: the workers are replaced"
    assert any("SyntaxError" in note for note in notes)


def test_reload_reports_a_worker_that_died_right_after_its_start(tmp_path: Path):
    behave("a", "die")

    async def test(some: WorkerProcesses, heard: Heard) -> None:
        await some.start()
        await some.workers[0].ended()
        reload = asyncio.create_task(some.reload(SourceWatch([tmp_path]), heard.voice))
        await heard.noted("worker a ended")
        reload.cancel()

    assert with_workers(order("a"), test).notes == ["worker a ended with status 3; waiting for the next change"]


def run_supervised(wanted: WorkerOptions, then: Callable[[Heard], Any]) -> tuple[int, Heard]:
    async def run() -> tuple[int, Heard]:
        heard = Heard()
        other = asyncio.create_task(then(heard))
        async with asyncio.timeout(30):
            status = await supervise(wanted, heard.voice)
        await other
        return status, heard

    return asyncio.run(run())


def test_the_first_signal_drains():
    async def then(heard: Heard) -> None:
        await heard.until(lambda: heard.rows)
        os.kill(os.getpid(), signal.SIGINT)

    status, heard = run_supervised(order("a", "b"), then)
    assert status == 0
    assert heard.notes == ["the workers drain; Ctrl-C again ends them at once"]


def test_the_second_ends_them_at_once():
    behave("a", "stubborn")

    async def then(heard: Heard) -> None:
        await heard.until(lambda: heard.rows)
        os.kill(os.getpid(), signal.SIGTERM)
        await heard.noted("drain")
        os.kill(os.getpid(), signal.SIGINT)

    assert run_supervised(order("a"), then)[0] == INTERRUPTED


def test_a_start_that_fails_is_raised_unless_a_change_may_help(tmp_path: Path):
    behave("a", "fail")

    async def nothing(heard: Heard) -> None: ...

    async def then(heard: Heard) -> None:
        await heard.noted("waiting for the next change")
        os.kill(os.getpid(), signal.SIGINT)

    with pytest.raises(Conflict):
        run_supervised(order("a"), nothing)
    assert run_supervised(order("a", watch=[tmp_path]), then)[0] == 0


def test_a_replaced_worker_keeps_its_port():
    async def test(some: WorkerProcesses, heard: Heard) -> None:
        await some.start()
        assert some.workers[0].ready["joins"] == ["--alone"]
        await some.stop(asyncio.Event())
        await some.start()
        assert some.workers[0].ready["joins"] == ["--bind=tcp://h:7404+", "--alone"]

    # The stand-in reports its name as its address.
    with_workers(WorkerOptions([WorkerPlan("a", ("h:7404",), "tcp://h:7400+")]), test)


def test_a_reload_applies_changed_settings(tmp_path: Path):
    async def test(some: WorkerProcesses, heard: Heard) -> None:
        await some.start()
        reload = asyncio.create_task(some.reload(SourceWatch([tmp_path], poll_s=0.01), heard.voice))
        (tmp_path / "fdn.toml").touch()
        await heard.until(lambda: heard.rows)
        reload.cancel()
        assert heard.rows[0][0]["joins"] == ["--join", "tcp://h:1"]

    with_workers(order("a", reread=lambda: order("a", seeds=["tcp://h:1"])), test)


def test_a_reload_discards_the_bytecode_of_a_changed_file(tmp_path: Path):
    cached = Path(importlib.util.cache_from_source(str(tmp_path / "app.py")))
    cached.parent.mkdir(parents=True)
    cached.touch()

    async def test(some: WorkerProcesses, heard: Heard) -> None:
        reload = asyncio.create_task(some.reload(SourceWatch([tmp_path], poll_s=0.01), heard.voice))
        (tmp_path / "app.py").touch()
        await heard.until(lambda: heard.rows)
        reload.cancel()

    with_workers(order("a"), test)
    assert not cached.exists()
