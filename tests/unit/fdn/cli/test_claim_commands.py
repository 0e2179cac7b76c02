import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import fdn.sync
from fdn.cli.root import run
from fdn.testing import eventually


def test_a_command_ends_with_its_lock(agreed: fdn.sync.Node, capfd: pytest.CaptureFixture[str], tmp_path: Path):
    def take_away() -> None:
        eventually("it runs", (tmp_path / "runs").exists)
        claim = agreed.lock("ends").look().holders[0]
        with fdn.sync.Client(agreed.endpoint) as client:
            client.call("fdn.line.leave", {"name": "ends", "claim": claim.number}, channel="coordination")

    breaker = threading.Thread(target=take_away)
    breaker.start()
    script = f"touch {tmp_path}/runs; exec sleep 60"
    assert run(["lock", "run", "ends", "--", "sh", "-c", script]) == 8
    breaker.join()
    assert "the command is ended" in capfd.readouterr().err


@pytest.mark.skipif(sys.platform != "linux", reason="the leash of a command is the kernel's: prctl")
def test_a_command_does_not_outlive_its_lock_keeper(agreed: fdn.sync.Node, tmp_path: Path):
    script = f"echo $$ > {tmp_path}/pid; exec sleep 60"
    keeper = subprocess.Popen([sys.executable, "-m", "fdn.cli", "lock", "run", "x", "--", "sh", "-c", script])
    pid = int(eventually("it runs", lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text().strip()))
    keeper.send_signal(signal.SIGKILL)
    keeper.wait()

    def has_ended() -> bool:
        status = Path(f"/proc/{pid}/stat")
        return not status.exists() or status.read_text().split()[2] == "Z"

    eventually("it has ended", has_ended)


def test_sigterm_is_passed_on(agreed: fdn.sync.Node, tmp_path: Path):
    script = f"trap 'exit 7' TERM; touch {tmp_path}/runs; while true; do sleep 0.05; done"
    keeper = subprocess.Popen([sys.executable, "-m", "fdn.cli", "lock", "run", "term", "--", "sh", "-c", script])
    eventually("it runs", (tmp_path / "runs").exists)
    keeper.terminate()
    assert keeper.wait(30) == 7
    assert agreed.lock("term").try_acquire() is not None, "it was given back"
