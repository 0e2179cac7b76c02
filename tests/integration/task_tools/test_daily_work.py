"""What a developer's own scripts meet: a debugger, a frozen clock, child processes and other platforms."""

import subprocess
import sys
import textwrap

import pytest

import fdn.sync
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.testing import eventually

pytestmark = pytest.mark.slow


def output_of(script):
    words = [sys.executable, "-c", textwrap.dedent(script)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.long
def test_a_scripts_worker_process_delays_through_its_node_and_notifies_its_hook():
    assert output_of("""
        import fdn.sync

        class Hook(fdn.Interceptor):
            def on_run(self, run):
                yield
                print(run.name, run.arguments, run.result, run.is_last_attempt, flush=True)

        app = fdn.App(interceptors=[Hook()])

        @app.task
        def pair(x: int) -> tuple[int, int]:
            return x, x

        @app.task(processes=1, retries=1)
        async def outer(x: int, task: fdn.TaskContext):
            return await pair.delay(x).aget()

        @app.service("served", processes=1)
        def served(x: int):
            return pair.delay(x).get()

        with fdn.sync.Node(app, data_dir=":temp:") as node:
            outer.delay(1).get(60)
            node.call("served", 2, timeout=60)
    """) == [
        "pair {'x': 1} (1, 1) True",
        "outer {'x': 1} (1, 1) False",
        "pair {'x': 2} (2, 2) True",
        "served {'x': 2} (2, 2) True",
    ]


@pytest.mark.long
@pytest.mark.parametrize("date", ["1970-01-01", "2020-01-01"], ids=["behind the real clock", "ahead of it"])
def test_a_blocking_node_works_under_freezegun_and_its_functions_see_the_frozen_time(date):
    pytest.importorskip("freezegun")
    assert output_of(f"""
        import contextlib, threading, time, freezegun, fdn.sync
        app, ticked, released = fdn.App(), threading.Event(), threading.Event()

        @app.task(retries=1, backoff=0.01)
        def now(task: fdn.TaskContext):
            assert task.attempt == 2
            return time.time()

        @app.every(0.01)
        async def tick():
            ticked.set()

        @app.service("left", threads=1)
        def left(context: fdn.Context):
            return context.remaining_s()

        with freezegun.freeze_time("{date}"), fdn.sync.Node(app, data_dir=":temp:") as node:
            print(now.delay().get(60) == time.time() == time.monotonic(), ticked.wait(60))
            node.serve("stuck", lambda: released.wait(60))
            with fdn.sync.Client(node.endpoint, timeout=60) as client:
                for face in (node, client):
                    print(0 < face.call("left", timeout=60) < 60)
                    with contextlib.suppress(TimeoutError):
                        print(face.call("stuck", timeout=0.05))
                    with contextlib.suppress(TimeoutError):
                        print(face.kv.wait("missing", lambda row: False, timeout=0.05))
            released.set()
    """) == ["True True", "True", "True"]


def test_an_unclosed_client_of_a_multiprocessing_child_sends_its_last_events():
    with fdn.sync.Node(data_dir=":temp:") as node:
        events = []
        node.subscribe("tick", events.append)
        output_of(f"""
            import multiprocessing, fdn.sync

            def publish():
                client = fdn.sync.Client({node.endpoint!r}, timeout=60)
                for number in range(100):
                    client.publish("tick", number)

            for _ in range(10):
                child = multiprocessing.get_context("fork").Process(target=publish)
                child.start()
                child.join()
        """)
        eventually("all events", lambda: len(events) == 1000, 20)


def test_windows_gets_one_sentence():
    assert output_of("""
        import sys
        sys.platform = "win32"
        try:
            import fdn
        except ImportError as error:
            print(error)
    """) == ["fdn needs Linux or macOS; on Windows, run it in WSL"]


@pytest.mark.long
def test_a_breakpoint_takes_commands_under_reload(tmp_path, monkeypatch):
    places = {"on_thread": "@app.task\n", "on_loop": "@app.task\nasync ", "in_worker": "@app.task(processes=1)\n"}
    tasks = [f"{head}def {name}(words):\n    breakpoint()\n    return words\n" for name, head in places.items()]
    (tmp_path / "dev.py").write_text("".join(["import fdn\napp = fdn.App()\n", *tasks]))
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    address, log = f"tcp://127.0.0.1:{free_port(4)}", tmp_path / "log"
    words = [sys.executable, "-m", "fdn", "run", "dev:app", "--alone", "--bind", address, "--reload"]
    with launch(words, log=log, cwd=tmp_path, stdin=subprocess.PIPE, bufsize=0) as command:
        eventually("the node runs", lambda: "watched for changes" in log.read_text(), 100)
        with fdn.sync.Client(address, timeout=60) as client:
            for name in places:
                command.stdin.write(b"words.append('typed')\ncontinue\n")
                assert client.submit(name, []).result(30) == ["typed"]
