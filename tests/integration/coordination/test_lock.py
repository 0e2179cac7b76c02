"""Jepsen's test of lock services: a counter under a lock, and a client that is stopped for longer than its lease."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from fdn.hosting.processes.launcher import launch
from fdn.sync import Client
from fdn.testing import ProcessCluster, eventually

pytestmark = pytest.mark.timeout(240)  # a busy machine starts processes slowly
_TIMES = 8
_ROOT = Path(__file__).parents[3]


def count_up(endpoint: str, how: str, *more: str) -> "subprocess.Popen[str]":
    command = [sys.executable, str(Path(__file__).with_name("counting.py")), endpoint, how, *more]
    environment = {**os.environ, "PYTHONPATH": str(_ROOT)}
    return launch(command, stdout=subprocess.PIPE, text=True, env=environment)


def counted(endpoint: str) -> int:
    with Client(endpoint, cluster="test") as client:
        rows = client.call("fdn.kv.get", {"key": "count"}, channel="coordination")["rows"]
    return int(rows[0]["value"]) if rows else 0


def count_with_a_pause(endpoint: str, how: str) -> tuple[int, list[str]]:
    """What the counter says in the end, and what both clients were told of their writes."""
    sleepy = count_up(endpoint, how, "3", "2")
    try:
        _, status = os.waitpid(sleepy.pid, os.WUNTRACED)
        assert os.WIFSTOPPED(status)
        before = counted(endpoint)
        other = count_up(endpoint, how, str(_TIMES))
        eventually("the other one has got the lock", lambda: counted(endpoint) > before + 2, timeout_s=60.0)
        sleepy.send_signal(signal.SIGCONT)
        told = [*sleepy.communicate(timeout=60)[0].split(), *other.communicate(timeout=60)[0].split()]
    finally:
        sleepy.kill()
    assert len(told) == 3 + _TIMES
    return counted(endpoint), told


def test_tokens_save_what_locks_alone_lose(cluster: ProcessCluster) -> None:
    endpoint = cluster(1)[0].endpoint
    value, told = count_with_a_pause(endpoint, "unguarded")
    assert told.count("done") == 3 + _TIMES
    assert value < told.count("done"), "the writes of somebody else were overwritten, and nobody was told"
    before = value
    value, told = count_with_a_pause(endpoint, "guarded")
    assert told.count("refused") == 1, "the one who had lost the lock"
    assert value - before == told.count("done")
