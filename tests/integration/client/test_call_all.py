"""`call_all` accounts for every instance, with real processes that are killed and frozen."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import fdn
import fdn.sync
from fdn.hosting.processes.launcher import launch
from fdn.testing import eventually
from fdn.testing.node_process import first_line

PROGRAM = Path(__file__).with_name("worker_program.py")
NAMES = [f"{fate}-{kind}" for kind in ("node", "client") for fate in ("healthy", "killed", "frozen")]


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("is_client", [False, True])
def test_a_killed_and_a_frozen_instance_have_errors_and_the_others_reply(is_client, tmp_path):
    with contextlib.ExitStack() as stack:
        # with `wan`, a frozen member is declared dead only after 30 s
        node = stack.enter_context(fdn.sync.Node(name="hub", bind="tcp://127.0.0.1:0", preset="wan"))
        caller = stack.enter_context(fdn.sync.Client(node.endpoint, timeout=60)) if is_client else node
        processes = {}
        for name in NAMES:
            command = [sys.executable, PROGRAM, name.partition("-")[2], name, node.endpoint]
            processes[name] = stack.enter_context(
                launch(command, log=tmp_path / name, stdout=subprocess.PIPE, text=True)
            )
        names = {first_line(process).strip(): name for name, process in processes.items()}
        eventually("all six instances reply", lambda: caller.call_all("work", {}, timeout=30) == names)

        processes["frozen-node"].send_signal(signal.SIGSTOP)
        os.waitpid(processes["frozen-node"].pid, os.WUNTRACED)
        signals = {"killed-node": signal.SIGKILL, "killed-client": signal.SIGKILL, "frozen-client": signal.SIGSTOP}
        results = caller.call_all("work", {name: int(it) for name, it in signals.items()}, returns=str, timeout=10)

        by_name = {names[instance]: result for instance, result in results.items()}
        assert sorted(by_name) == sorted(NAMES)
        for kind in ("node", "client"):
            assert by_name[f"healthy-{kind}"] == f"healthy-{kind}"
            assert processes[f"killed-{kind}"].wait(60) == -signal.SIGKILL
            assert isinstance(killed := by_name[f"killed-{kind}"], fdn.Unreachable | fdn.DeadlineExceeded)
            assert not killed.retryable
            assert isinstance(by_name[f"frozen-{kind}"], fdn.Unreachable | fdn.DeadlineExceeded)
