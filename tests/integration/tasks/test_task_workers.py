"""Tasks on real threads and worker processes, through the blocking faces."""

import asyncio
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import fdn
import fdn.sync
from fdn.cli.root import run as command

app = fdn.App()
ended = threading.Event()


@app.task(timeout=0.2)
def spin() -> None:
    try:
        while True:
            time.sleep(0.005)
    finally:
        ended.set()


@app.task(timeout=0.05, retries=1, backoff=0)
async def dawdle() -> None:
    await asyncio.Event().wait()


@app.task(processes=1, timeout=30)
def compute(action: str, task: fdn.TaskContext) -> int:
    if action == "die":
        os._exit(3)
    task.progress(os.getpid())
    if action == "hang":
        threading.Event().wait()
    return os.getpid()


def fail(is_own: bool) -> None:
    raise fdn.NotFound("no such user") if is_own else ValueError


@app.task(retries=0)
async def fail_on_loop(is_own: bool) -> None:
    fail(is_own)


@app.task(retries=0)
def fail_on_thread(is_own: bool) -> None:
    fail(is_own)


@app.task(retries=0, processes=1)
def fail_in_process(is_own: bool) -> None:
    fail(is_own)


@pytest.fixture(scope="module")
def node() -> Iterator[fdn.sync.Node]:
    with fdn.sync.Node(app, data_dir=":temp:", parts={"tasks": {"crashes_max": 3}}) as running:
        yield running


def test_a_timeout_ends_a_thread_and_a_coroutine(node: fdn.sync.Node):
    with pytest.raises(fdn.DeadlineExceeded, match="passed its timeout of 200ms"):
        node.submit(spin).result(30)
    assert ended.wait(30)
    run = node.submit(dawdle)
    with pytest.raises(fdn.DeadlineExceeded, match="passed its timeout"):
        run.result(30)
    assert run.info().attempts == 2


@pytest.mark.parametrize("name", ["fail_on_loop", "fail_on_thread", "fail_in_process"])
@pytest.mark.parametrize(("is_own", "text"), [(False, "ValueError"), (True, "NotFound: no such user")])
def test_a_traceback_begins_at_the_function(node: fdn.sync.Node, name: str, is_own: bool, text: str):
    run = node.submit(name, is_own)
    with pytest.raises(fdn.Error):
        run.result(30)
    info = run.info()
    assert info.error == text
    assert [line.split()[-1] for line in info.traceback.splitlines() if line.startswith("  File")] == [name, "fail"]


def test_a_worker_process_is_killed_by_cancel_and_its_death_counts_as_a_crash(node: fdn.sync.Node):
    with fdn.sync.Client(node.endpoint) as client:
        hanging = client.submit(compute, "hang")
        while (info := hanging.info()).progress is None:
            assert not info.is_finished
            time.sleep(0.02)
        assert hanging.cancel()
        assert client.submit(compute, "return").result(30) not in (os.getpid(), info.progress.done)
        dying = client.submit(compute, "die")
        with pytest.raises(fdn.Error, match="crashed in 3 runs"):
            dying.result(30)
        assert client.tasks.get(dying.id).attempts == 0


def test_submitting_reading_steering_and_running_need_their_permissions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    rules = ("allow web call fdn.task.spin", "allow web read fdn.task/spin", "deny n1 serve fdn.task.spin")
    for line in ("keys init", "keys issue n1", "keys issue web --client", *(f"acl set {it}" for it in rules)):
        assert command(line.split()) == 0
    n1, web = (str(next(tmp_path.rglob(f"{name}.key"))) for name in ("n1", "web"))
    with (
        fdn.sync.Node(app, key_file=n1, data_dir=":temp:") as node,
        fdn.sync.Client(node.endpoint, key_file=web, timeout=60) as client,
    ):
        run = client.submit(spin)
        for forbidden in (run.cancel, run.retry, client.tasks.list, client.tasks.counts, lambda: client.submit(dawdle)):
            with pytest.raises(fdn.Denied):
                forbidden()
        with pytest.raises(fdn.DeadlineExceeded):
            run.result(timeout=0.3)
        assert (run.status(), client.tasks.counts(spin)[0].nodes) == ("waiting", [])
