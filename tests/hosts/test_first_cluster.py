"""The commands of "Your first cluster" work as typed, on two hosts and on one."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from tests.docs.snippets import ROOT, blocks, commands
from tests.docs.transcript import Transcript
from tools.testing.hosts import Network, missing

pytestmark = [pytest.mark.slow, pytest.mark.timeout(480)]

PAGE = ROOT / "docs/first-cluster.md"
COMMANDS = [command for block in blocks(PAGE) if block.language == "console" for command, _ in commands(block)]


class Machines:
    """The page's machines A and B: two network namespaces, or two loopback addresses without a `network`."""

    def __init__(self, folder: Path, network: Network | None, running: contextlib.ExitStack) -> None:
        self._folder = folder
        self._network = network
        self._running = running
        self._port = free_port(4)
        for host in "AB":
            (folder / host).mkdir()
        for file in (block for block in blocks(PAGE) if block.mark == "file"):
            self.write("A" if file.name == "oven.py" else "B", file.name, file.text)

    def write(self, host: str, name: str, text: str) -> None:
        (self._folder / host / name).write_text(self._here(text))

    def start(self, host: str, command: str) -> tuple[subprocess.Popen[str], Transcript]:
        typed = self._here(re.sub(r"^scp (.*) \S+$", r"cp \1 ../B", command))
        shell = ["sh", "-c", f"exec env {typed}"]
        home = self._folder / host
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        process = launch(
            self._network.on(host, *shell) if self._network else shell,
            cwd=home,
            env={"PATH": path, "HOME": str(home), "PYTHONUNBUFFERED": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        return self._running.enter_context(process), Transcript(process.stdout)

    def run(self, host: str, command: str) -> str:
        process, terminal = self.start(host, command)
        printed = terminal.whole()
        assert process.wait() == 0, f"{command}\n{printed}"
        return printed

    def _here(self, text: str) -> str:
        return text if self._network else text.replace("10.0.0.", "127.0.0.").replace("7400", str(self._port))


@pytest.fixture(params=["two hosts", pytest.param("one host", marks=pytest.mark.long)])
def machines(request, tmp_path):
    with contextlib.ExitStack() as running:
        network = None
        if request.param == "two hosts":
            if reason := missing():
                pytest.skip(reason)
            network = running.enter_context(contextlib.closing(Network("AB")))
            network.readdress("A", "10.0.0.1")
            network.readdress("B", "10.0.0.2")
        yield Machines(tmp_path, network, running)


def test_three_programs_work_with_keys_and_after_each_kill(machines: Machines):
    *key_commands, run_oven, run_monitor, bake, members = COMMANDS
    for command in key_commands:
        machines.run("A", command)
    oven, oven_terminal = machines.start("A", run_oven)
    oven_terminal.expect(" runs at ")
    monitor, monitor_terminal = machines.start("B", run_monitor)
    monitor_terminal.expect("temperature.oven 20")

    first, first_terminal = machines.start("B", bake)
    first_terminal.expect("heating from 20 to 180")
    first.kill()
    monitor_terminal.expect("temperature.oven 180")
    assert machines.run("B", bake) == "heating from 180 to 180\n"
    assert re.search(r"monitor .*alive(.|\n)*oven .*alive", machines.run("B", members))

    monitor.kill()
    monitor.wait()
    _, monitor_terminal = machines.start("B", run_monitor)
    monitor_terminal.expect("temperature.oven 20")
    oven.kill()
    monitor_terminal.expect("member oven dead")
    machines.start("A", run_oven)
    monitor_terminal.expect("temperature.oven 20")
    assert machines.run("B", bake) == "heating from 20 to 180\n"

    use_the_table(machines)


def use_the_table(machines: Machines) -> None:
    """Grant the rules of "Write your own" in the running cluster, and run each line of its code."""
    section = PAGE.read_text(encoding="utf-8").partition("## Write your own")[2]
    rows = [line.split(" | ")[1:] for line in section.splitlines() if line.startswith("| ")][1:]
    buy, serve, publish, subscribe, store = ("; ".join(re.findall("`(.+?)`", code)) for code, _ in rows)
    rules = [rule for _, cell in rows for rule in re.findall("`(.+?)`", cell)]
    for rule in (*rules, "call double", "serve shop.buy"):
        machines.run("A", f"fdn acl set allow baker {rule}")
    machines.run("A", re.search(r"`(\S+ fdn keys push .*?)`", section)[1])

    def start(name: str, *lines: str) -> Transcript:
        connect = 'import fdn.sync, time\nclient = fdn.sync.Client("tcp://10.0.0.1:7400", key_file="baker.key")'
        machines.write("B", name, "\n".join((connect, *lines)))
        return machines.start("B", f"python {name}")[1]

    start("server.py", 'client.serve("shop.buy", lambda item, count: item * count)', serve)
    start("publisher.py", f"while True: {publish}; time.sleep(0.2)")
    start("subscriber.py", subscribe).expect(r"door.opened \{'floor': 2\}")
    start("keeper.py", store, 'print("stored")').expect("^stored")
    caller = ("while True:", f" try: print({buy}, client.call('double', 21)); break", " except fdn.NotFound: pass")
    start("caller.py", *caller).expect("teatea 42")
