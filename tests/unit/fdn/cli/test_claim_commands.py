import contextlib
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

import fdn.sync
from fdn.cli import claim_commands
from fdn.cli.root import run
from fdn.testing import eventually

linux = pytest.mark.skipif(sys.platform != "linux", reason="the leash and the subreaper are the kernel's: prctl")
# A child, and an orphan in its own session, which ignores SIGTERM and has an empty environment.
FAMILY = """
sleep 60 & echo $$ $! > begun
(trap '' TERM; setsid {} sleep 60 & echo $! >> begun)
mv begun pids; wait
"""


@pytest.fixture
def survivors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that lists the living processes of the file `pids`."""

    def living() -> list[psutil.Process]:
        found = []
        for pid in (tmp_path / "pids").read_text().split():
            with contextlib.suppress(psutil.NoSuchProcess):
                if (process := psutil.Process(int(pid))).status() != psutil.STATUS_ZOMBIE:
                    found.append(process)
        return found

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(claim_commands, "_GRACE_S", 0.1)
    monkeypatch.setattr(claim_commands, "_CLEAN_UP_S", 0.1)
    yield living
    for process in living():
        process.kill()


@linux
def test_all_descendants_end_with_their_lock(agreed: fdn.sync.Node, capfd: pytest.CaptureFixture[str], survivors):
    def take_away() -> None:
        eventually("it runs", Path("pids").exists)
        claim = agreed.lock("ends").look().holders[0]
        with fdn.sync.Client(agreed.endpoint) as client:
            client.call("fdn.line.leave", {"name": "ends", "claim": claim.number}, channel="coordination")

    breaker = threading.Thread(target=take_away)
    breaker.start()
    assert run(["lock", "run", "ends", "--", "sh", "-c", FAMILY.format("env -i")]) == 8
    breaker.join()
    assert "the command is ended" in capfd.readouterr().err
    assert not survivors()


@linux
@pytest.mark.parametrize(
    ("words", "ending", "status", "left"),
    [
        ("lock run tree", "trap 'exit 0' TERM; kill $PPID; wait", 0, 0),
        ("election run tree", "trap 'exit 3' INT; kill -INT $PPID $$; exit 3", 3, 0),
        ("semaphore run tree -n 1", "kill -KILL $$", 137, 0),
        ("lock run tree", "exit 0", 0, 2),
    ],
)
def test_only_a_command_that_ends_by_itself_leaves_descendants(agreed, survivors, words, ending, status, left):
    assert run([*words.split(), "--", "sh", "-c", FAMILY.format("env -i").replace("wait", ending)]) == status
    assert len(survivors()) == left


@linux
def test_no_descendant_outlives_a_killed_lock_keeper(agreed: fdn.sync.Node, survivors):
    keeper = subprocess.Popen(
        [sys.executable, "-m", "fdn.cli", "lock", "run", "x", "--", "sh", "-c", FAMILY.format("")]
    )
    eventually("it runs", Path("pids").exists)
    keeper.send_signal(signal.SIGKILL)
    keeper.wait()
    eventually("all have ended", lambda: not survivors())


@linux
def test_a_command_reads_its_terminal_and_gets_ctrl_c(agreed: fdn.sync.Node, survivors):
    terminal, device = os.openpty()
    script = "trap 'exit $status' INT; read status < /dev/tty; echo $$ > pids; while true; do sleep 0.05; done"
    words = [sys.executable, "-m", "fdn.cli", "lock", "run", "tty", "--", "sh", "-c", script]
    with open(terminal, "wb", buffering=0) as keyboard, open(device) as stdin:
        keeper = subprocess.Popen(["setsid", "--ctty", *words], stdin=stdin)
        keyboard.write(b"42\n")
        eventually("it has read the line", Path("pids").exists)
        keyboard.write(b"\x03")
        assert keeper.wait(30) == 42


def test_sigterm_is_passed_on(agreed: fdn.sync.Node, tmp_path: Path):
    script = f"trap 'exit 7' TERM; touch {tmp_path}/runs; while true; do sleep 0.05; done"
    keeper = subprocess.Popen([sys.executable, "-m", "fdn.cli", "lock", "run", "term", "--", "sh", "-c", script])
    eventually("it runs", (tmp_path / "runs").exists)
    keeper.terminate()
    assert keeper.wait(30) == 7
    assert agreed.lock("term").try_acquire() is not None, "it was given back"
