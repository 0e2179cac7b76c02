"""A launched process leaves nothing behind, and a found port is free."""

import shutil
import signal
import socket
import sys
from subprocess import PIPE

import pytest

import fdn
from fdn.hosting.processes import ports
from fdn.hosting.processes.launcher import launch


@pytest.mark.parametrize("last_command", ["wait", "exit"])
def test_the_end_of_the_block_ends_the_descendants(last_command):
    ours, theirs = socket.socketpair()
    ours.settimeout(60)
    with ours:
        with theirs, launch(["sh", "-c", f"sleep 100 & echo; {last_command}"], stdout=theirs) as process:
            assert ours.recv(1) == b"\n"
            if last_command == "exit":
                process.wait(60)
        assert ours.recv(1) == b""


@pytest.mark.parametrize(("trap", "timeout_s", "ended_by"), [("-", 60, signal.SIGTERM), ("''", 0, signal.SIGKILL)])
def test_stop_kills_only_a_process_that_outlasts_sigterm(tmp_path, trap, timeout_s, ended_by):
    script = f"trap {trap} TERM; echo logged >&2; echo; exec sleep 100"
    with launch(["sh", "-c", script], log=tmp_path / "log", stdout=PIPE) as process:
        process.stdout.readline()
        assert process.stop(timeout_s) == -ended_by
    assert (tmp_path / "log").read_text() == "logged\n"


@pytest.mark.skipif(not shutil.which("setpriv"), reason="setpriv is not installed")
def test_a_process_dies_with_its_killed_parent():
    program = f"from {launch.__module__} import launch; launch(['sh', '-c', 'echo; exec sleep 100']).wait()"
    with launch([sys.executable, "-c", program], stdout=PIPE) as parent:
        assert parent.stdout.readline() == b"\n"
        parent.kill()
        assert parent.communicate(timeout=60)[0] == b""


def test_found_ports_neither_repeat_nor_include_a_bound_port(monkeypatch):
    first = ports.free_port(6)
    assert ports.free_port() not in range(first, first + 6)
    monkeypatch.setattr(ports, "_PORTS", range(first, first + 6))
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    with socket.create_server(("127.0.0.1", first + 3)), pytest.raises(fdn.Error, match="no 3 free ports"):
        ports.free_port(3)
