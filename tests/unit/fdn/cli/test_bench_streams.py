import json
import subprocess
import sys

import pytest


@pytest.mark.long
def test_a_short_run_keeps_every_event_through_sigkill(tmp_path):
    options = ["--no-peer", "--duration", "50ms", "--in-flight", "4", "--events", "3000", "--folder", tmp_path]
    command = [sys.executable, "-m", "fdn", "bench", "streams", "--json", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=110, check=False)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert (result["restart_events"], result["ratio_r3"]) == (3000, None)
    assert min(result["replayed_per_s"], result["fdn"]["r3_per_s"], result["fdn_client"]["alone_r1_per_s"]) > 0
