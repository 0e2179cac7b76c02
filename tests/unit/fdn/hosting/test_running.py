import asyncio
import fcntl
import json
import logging
import os
import signal
import subprocess
import sys
import termios
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from fdn.app import App
from fdn.errors import Conflict, Error, Unreachable
from fdn.hosting.node_main import INTERRUPTED, run_node


class FakeNode:
    """The life of a node, and what was done to it."""

    name = "n1"

    def __init__(self, start: Any = None) -> None:
        self.done: list[str] = []
        self._start = start
        self._stopped = asyncio.Event()

    async def start(self) -> None:
        self.done.append("start")
        if self._start is not None:
            try:
                await self._start()
            except asyncio.CancelledError:
                self.done.append("cancelled")
                raise

    async def stop(self) -> None:
        if not self._stopped.is_set():
            self.done.append("stop")
        self._stopped.set()

    async def wait_stopped(self) -> None:
        await self._stopped.wait()

    async def stats(self) -> None:
        raise Unreachable("no counters here")

    def members(self) -> tuple[()]:
        return ()


def send(number: int) -> None:
    os.kill(os.getpid(), number)


def run(node: FakeNode, **hooks: Any) -> int:
    return run_node(node, **hooks)  # type: ignore[arg-type]  # all of a node that running it takes


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_the_first_signal_drains(number: int) -> None:
    before = signal.getsignal(number)
    node, said = FakeNode(), list[str]()
    assert run(node, on_ready=lambda node: send(number), notify=said.append) == 0
    assert node.done == ["start", "stop"]
    assert said == [f"{signal.Signals(number).name}: node n1 drains and leaves; once more to end at once"]
    assert signal.getsignal(number) is before


def test_a_leave_request_ends_the_process() -> None:
    node = FakeNode()
    assert run(node, on_ready=lambda _: asyncio.get_running_loop().create_task(node.stop())) == 0


@pytest.mark.parametrize("is_deliberate", [True, False])
def test_a_logger_stays_disabled_unless_all_loggers_are(is_deliberate: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logger := logging.getLogger("fdn.hosting.node_main"), "disabled", True)
    monkeypatch.setattr(logging.getLogger("concurrent.futures"), "disabled", not is_deliberate)
    run(FakeNode(), on_ready=lambda node: asyncio.get_running_loop().create_task(node.stop()))
    assert logger.disabled is is_deliberate


def test_a_signal_during_the_start_gives_it_up() -> None:
    async def start() -> None:
        send(signal.SIGTERM)
        await asyncio.Event().wait()

    node, said = FakeNode(start), list[str]()
    assert run(node, notify=said.append) == INTERRUPTED
    assert node.done == ["start", "cancelled"]
    assert said == ["SIGTERM: the start is given up"]


def test_a_start_that_fails_is_raised() -> None:
    async def start() -> None:
        raise Conflict("taken")

    with pytest.raises(Conflict):
        run(FakeNode(start))


def test_an_unexpected_failure_of_the_start_is_logged_and_raised_redacted(caplog: pytest.LogCaptureFixture) -> None:
    async def start() -> None:
        raise OSError("db://me:hunter2@host")

    with pytest.raises(Error, match=r"cannot start: OSError: db://me:\[redacted\]@host"):
        run(FakeNode(start))
    assert "Traceback" in caplog.text


def test_a_ready_line_that_nobody_reads_stops_the_node() -> None:
    def ready(node: object) -> None:
        raise BrokenPipeError

    node = FakeNode()
    with pytest.raises(BrokenPipeError):
        run(node, on_ready=ready)
    assert node.done == ["start", "stop"]


def test_why_a_node_stopped_by_itself_is_raised() -> None:
    class Broken(FakeNode):
        async def wait_stopped(self) -> None:
            raise Error("a lifespan ended by itself")

    node = Broken()
    with pytest.raises(Error, match="a lifespan ended by itself"):
        run(node)
    assert node.done == ["start", "stop"]


def test_hangup_and_usr1_go_on(caplog: pytest.LogCaptureFixture) -> None:
    heard: list[str] = []

    def ready(node: object) -> None:
        send(signal.SIGUSR1)
        send(signal.SIGHUP)

    def hangup() -> None:
        heard.append("hangup")
        asyncio.get_running_loop().call_soon(send, signal.SIGTERM)

    assert run(FakeNode(), on_ready=ready, on_hangup=hangup, notify=lambda text: None) == 0
    assert heard == ["hangup"]
    assert "no state to dump: no counters here" in caplog.text


APP = """
import os, signal, sys, threading, fdn, fdn.settings
app = fdn.App()

@app.service("one")
def one() -> int: return 1

import fdn.node
start = fdn.node.Node.start
async def started(self):
    await start(self)
    {then}
fdn.node.Node.start = started
app.run(**{settings})
"""


def program(then: str, settings: str = "{}") -> "subprocess.CompletedProcess[str]":
    script = APP.format(then=then, settings=settings)
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=30, check=False)


@pytest.mark.long
def test_a_second_signal_ends_at_once_even_a_loop_that_is_stuck() -> None:
    done = program("os.kill(os.getpid(), signal.SIGINT)\n    os.kill(os.getpid(), signal.SIGINT)\n    while True: pass")
    assert done.returncode == INTERRUPTED
    assert done.stderr.endswith("ended at once\n")


@pytest.mark.long
def test_two_sigterms_at_once_drain_an_app() -> None:
    done = program("signal.raise_signal(signal.SIGTERM); signal.raise_signal(signal.SIGTERM)")
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("nohup", [False, True])
def test_an_app_ends_with_its_terminal_unless_nohup_is_used(nohup: bool) -> None:
    """It would hold its ports, and nobody would see it."""
    master, terminal = os.openpty()
    ready = "print('ready', flush=True)"

    def settle() -> None:
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        signal.signal(signal.SIGHUP, signal.SIG_IGN if nohup else signal.SIG_DFL)  # pytest itself may run under nohup

    process = subprocess.Popen(
        [sys.executable, "-c", APP.format(then=ready, settings="{}")],
        stdin=terminal,
        stdout=subprocess.PIPE,
        stderr=terminal,
        env=os.environ | {"PYTHONUNBUFFERED": ""},  # as in a user's shell
        start_new_session=True,
        preexec_fn=settle,  # no thread holds a lock here that it would need
    )
    os.close(terminal)
    with process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"ready\n"
            os.close(master)
            if nohup:
                process.send_signal(signal.SIGTERM)  # were it the second thing that ends it, the status would be 130
            assert process.wait(30) == 0
        finally:
            process.kill()


def test_an_app_runs_neither_on_a_loop_nor_in_a_thread() -> None:
    async def on_a_loop() -> None:
        with pytest.raises(Error, match=r"one is already running; use `async with fdn.Node\(app\)` on it"):
            App().run()

    asyncio.run(on_a_loop())
    with ThreadPoolExecutor(1) as pool, pytest.raises(Error, match=r"main thread can; use `fdn.sync.Node`"):
        pool.submit(App().run).result()


def test_an_app_that_cannot_start_reports_why() -> None:
    done = program("pass", "{'bind': 'tcp://0.0.0.0:0'}")
    assert done.returncode == 2
    assert "error: bind" in done.stderr
    assert "hint: " in done.stderr


def test_an_app_logs_in_the_format_of_its_settings() -> None:
    done = program("signal.raise_signal(signal.SIGTERM)", "{'log': fdn.settings.LogSettings(format='json')}")
    assert any(" runs at " in json.loads(line)["event"] for line in done.stderr.splitlines())


FAILING_APP = """
import asyncio, threading, fdn
from fdn.hosting import restarts
restarts._EXIT_TIMEOUT_S = 0.1
app = fdn.App()

work = threading.Event().wait

@app.lifespan
async def lifespan(node):
    {blocker}
    raise ConnectionError
    yield

app.run()
"""


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize(
    "blocker",
    [
        "threading.Thread(target=work).start()",
        "asyncio.get_running_loop().run_in_executor(None, work)",
    ],
)
def test_a_thread_does_not_keep_a_failed_nodes_process_alive(blocker: str) -> None:
    command = [sys.executable, "-c", FAILING_APP.format(blocker=blocker)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)
    assert done.returncode == Error.code
    assert "blocks the exit" in done.stderr


DEAF_APP = """
import asyncio, contextlib, os, signal, fdn
from fdn.hosting import restarts
restarts._EXIT_TIMEOUT_S = 0.1
app = fdn.App("a")

@app.child
async def deaf():
    os.kill(os.getpid(), signal.SIGTERM)
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(1)

@app.lifespan
async def spawning(node):
    await node.spawn(deaf)
    yield

app.run(bind="tcp://127.0.0.1:0", data_dir=":temp:", stop_timeout_s=0.5, parts={"supervision": {"stop_timeout_s": 0.1}})
"""


@pytest.mark.long
def test_a_child_that_ignores_its_cancellation_does_not_keep_the_process_alive() -> None:
    done = subprocess.run([sys.executable, "-c", DEAF_APP], capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == Error.code
    assert "ignores its cancellation" in done.stderr.splitlines()[-1]


def test_pid_1_handles_sigterm_before_it_imports_the_commands() -> None:
    script = """
import os, signal, sys, fdn.cli
os.getpid = lambda: 1
sys.argv[1:] = ["node", "run"]
fdn.cli.collector_paused = lambda: signal.raise_signal(signal.SIGTERM)
fdn.cli.main()
"""
    assert subprocess.run([sys.executable, "-c", script], timeout=60, check=False).returncode == 128 + signal.SIGTERM


def test_pid_1_that_cannot_fork_leaves_its_children_the_default_sigterm() -> None:
    script = """
import os, signal
from fdn.hosting import init_process
os.getpid = lambda: 1
init_process._can_fork = lambda: False
init_process.exit_on_sigterm()
init_process.leave_pid_1()
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
"""
    subprocess.run([sys.executable, "-c", script], timeout=50, check=True)
