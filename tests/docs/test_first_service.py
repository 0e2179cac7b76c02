"""What "Your first service" promises: calls go on when a node is killed."""

import re
import signal
import sys

import pytest

import fdn.sync
from fdn.testing import eventually
from tests.docs.conftest import Stage
from tests.docs.snippets import ROOT, blocks

PAGE = ROOT / "docs/first-service.md"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(150)]


def files() -> dict[str, str]:
    return {block.name: block.text for block in blocks(PAGE) if block.mark == "file"}


def test_service_is_short():
    lines = [line for line in files()["hello.py"].splitlines() if line]
    assert len(lines) <= 15


@pytest.mark.long
def test_same_file_twice_and_one_is_killed(stage: Stage):
    for name, text in files().items():
        stage.write(name, text)
    first, second = stage.start("python hello.py"), stage.start("python hello.py")
    stage.write(
        "call.py", files()["call.py"].replace("range(60)", "range(10_000)").replace("sleep(0.5)", "sleep(0.01)")
    )
    caller = stage.popen("python call.py")
    assert caller.stdout is not None
    answered: set[int] = set()
    while answered != {first.pid, second.pid}:
        answered.add(process_of(caller.stdout.readline()))
    for turn in range(3):  # whichever it is that everybody has joined through
        first.kill()
        first.wait()
        in_a_row = 0  # answers of the killed process may have been printed before, and be read after its end
        while in_a_row < 20:
            in_a_row = in_a_row + 1 if process_of(caller.stdout.readline()) == second.pid else 0
        if turn == 0:  # a second caller joins while nothing listens at the first address
            late = stage.popen("python call.py")
            assert process_of(late.stdout.readline()) == second.pid
            late.kill()
        first, second = second, stage.start("python hello.py")
        while process_of(caller.stdout.readline()) != second.pid:
            pass


def write_counting_hello(stage: Stage) -> None:
    """`hello.py` with a lock, a counter and `node.kv`; its argument is the data directory."""
    method = """class Hello:
    def __init__(self, node: fdn.Node):
        self.lock, self.counter, self.kv = node.lock("l", timeout=60), node.counter("c"), node.kv

    async def count(self) -> int:
        async with self.lock as lock:
            await self.kv.put("last", str(await self.counter.add(timeout=60)), guard=lock, timeout=60)
            return int((await self.kv.get("last", timeout=60)).value)
"""
    text = files()["hello.py"].replace("class Hello:", method).replace("app.run(", "app.run(data_dir=sys.argv[1], ")
    stage.write("hello.py", f"import sys\n{text}")


def ask(stage: Stage, port: int, target: str, **options):
    with fdn.sync.Client(stage.here(f"tcp://127.0.0.1:{port}"), timeout=60) as client:
        return client.call(target, **options)


def count_at(stage: Stage, port: int) -> int:
    return ask(stage, port, f"hello.count@{ask(stage, port, 'fdn.node.info', channel='coordination')['name']}")


@pytest.mark.long
def test_consensus_begins_by_itself_and_outlives_the_first_process(stage: Stage):
    write_counting_hello(stage)
    processes = []
    for number, port in enumerate((7400, 7404, 7408), start=1):
        processes.append(stage.start(f"python hello.py data{number}"))
        assert count_at(stage, port) == number

    def three_vote() -> bool:
        status = ask(stage, 7408, "fdn.raft.status", channel="coordination")
        return len(status.get("voters", ())) == 3 and status["commit_index"] == status["last_index"]

    eventually("three processes vote", three_vote, timeout_s=60)
    assert count_at(stage, 7408) == 4  # these writes follow the end of the joint configuration
    processes[0].kill()
    processes[0].wait()
    assert count_at(stage, 7404) == 5
    stage.start("python hello.py data1")
    assert count_at(stage, 7400) == 6


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows frozen joiners")
def test_a_frozen_survivor_prevents_a_second_group(stage: Stage):
    write_counting_hello(stage)
    first, second = stage.start("python hello.py :temp:"), stage.start("python hello.py :temp:")
    second.send_signal(signal.SIGSTOP)
    first.kill()
    first.wait()
    stage.start("python hello.py :temp:")
    assert (
        f"process {second.pid} on this host" in ask(stage, 7400, "fdn.raft.status", channel="coordination")["missing"]
    )
    second.send_signal(signal.SIGCONT)
    assert count_at(stage, 7400) == 1


def process_of(line: str) -> int:
    found = re.fullmatch(r"hello Ada, from \S+, process (\d+)\n", line)
    assert found, f"the caller printed {line!r}"
    return int(found[1])
