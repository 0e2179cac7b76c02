"""`ask_all` on real processes with keys."""

import json
import os
import shutil
import signal
from pathlib import Path

import pytest

from fdn import sync
from fdn.keys.key_files import KeyFolder
from fdn.keys.rules import Rule
from fdn.testing import eventually
from fdn.testing.node_process import first_line
from tests.integration.node.keyed import Keys


def launch(cluster, key_file, seed=""):
    return cluster.spawn(
        *("node", "run", "--json", "--bind", "tcp://127.0.0.1:0", *(("--join", seed) if seed else ("--alone",))),
        errors=cluster.folder / f"{Path(key_file).stem}.log",
        environment={"FDN_KEY_FILE": str(key_file), "FDN_JOIN_TIMEOUT_S": "60"},
    )


def endpoint_of(process):
    return json.loads(first_line(process))["endpoint"]


@pytest.mark.long
def test_ask_all_names_the_killed_the_stopped_and_the_denying_member_of_ten(cluster, tmp_path):
    keys = Keys(tmp_path / "keys")
    for number in range(4, 11):
        keys.make(f"n{number}")
    strict = shutil.copytree(keys.path, tmp_path / "strict")
    KeyFolder(strict).set_rule(Rule("deny", "n1", "admin", "node.stats"))
    cluster.environment["FDN_PRESET"] = "wan"  # a stopped process is declared dead only after 30 s
    with sync.Node(key_file=keys.of("n1"), preset="wan") as node:
        others = {
            number: launch(cluster, (strict if number == 4 else keys.path) / f"n{number}.key", node.endpoint)
            for number in range(2, 11)
        }
        for process in others.values():
            endpoint_of(process)
        eventually("ten members answer", lambda: len(node.ask_all("fdn.node.ping").answered) == 10)
        others[2].kill()
        eventually("n2 is dead", lambda: any(member.status == "dead" for member in node.members()))
        others[3].send_signal(signal.SIGSTOP)
        os.waitpid(others[3].pid, os.WUNTRACED)
        result = node.ask_all("fdn.node.stats", timeout="3s")
        others[3].send_signal(signal.SIGCONT)
    assert str(result) == "7 of 10 members answered; missing: n2 (dead), n3 (silent), n4 (denied)"
    assert "deny n1 admin node.stats" in result.missing["n4"].detail
    assert all("swim" in answer for answer in result.answers.values())
