import os
import signal
import subprocess
import sys

import fdn.sync
from fdn.testing import eventually
from tests.unit.fdn.cli.stream_shop import stream_shop

READER = "import fdn.sync, sys; s = fdn.sync.Client(sys.argv[1]).subscribe('ticks'); print(flush=True); input()"


def test_the_list_and_the_details_of_clients(capsys, tmp_path):
    with stream_shop(capsys, tmp_path) as (typed, node), fdn.sync.Client(node.endpoint, name="meter") as meter:
        meter.serve("count", lambda: None)
        kept = [meter.subscribe(f"usage.of.customer.{number}") for number in range(7)]
        _, line = typed("clients").splitlines()
        assert line.split()[:6] == ["meter", meter.id, "python", "n1", "connected", "count"]
        assert "usage.of.customer.0, usage.of.customer.1 +5" in line
        assert typed(f"clients {meter.id}").count("usage.of.customer.") == len(kept)
        assert [it["name"] for it in typed("clients --json")] == ["meter"]
        typed("clients nobody", 4)


def test_a_frozen_client_is_silent_and_a_killed_one_is_not_listed(capsys, tmp_path):
    with stream_shop(capsys, tmp_path) as (typed, node):
        command = [sys.executable, "-c", READER, node.endpoint]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
            try:
                reader.stdout.readline()
                reader.send_signal(signal.SIGSTOP)
                os.waitpid(reader.pid, os.WUNTRACED)
                assert [it["state"] for it in typed("clients --json")] == ["silent"]
            finally:
                reader.kill()
        eventually("the client is gone", lambda: typed("clients --json") == [])
