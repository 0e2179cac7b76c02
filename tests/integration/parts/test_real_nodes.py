"""A new part, and `ask_all`, on real processes with keys."""

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
from pathlib import Path

from fdn import sync
from fdn.keys.files import KeyFolder
from fdn.keys.rules import Rule
from fdn.testing import eventually
from fdn.testing.node_process import first_line
from tests.integration.node.keyed import Keys

ENTRY = """PartOf(
    "notes", "notes:Notes", settings=("notes:NotesSettings",), commands={"note": ("notes", "Set the note of a node.")},
    requests={"fdn.notes.set": Permission("write", "notes")}, routes={"/notes": "reader"},
    record_bytes_max=64, drains_before="calls",
)"""


def launch(cluster, key_file, seed=""):
    return cluster.spawn(
        *("node", "run", "--json", "--bind", "tcp://127.0.0.1:0", *(("--join", seed) if seed else ("--alone",))),
        errors=cluster.folder / f"{Path(key_file).stem}.log",
        environment={"FDN_KEY_FILE": str(key_file), "FDN_JOIN_TIMEOUT_S": "60"},
    )


def endpoint_of(process):
    return json.loads(first_line(process))["endpoint"]


def test_one_file_and_one_entry_add_a_part_to_three_nodes(cluster, tmp_path):
    source = Path(shutil.copy(Path(__file__).with_name("notes.py"), tmp_path))
    assert len(source.read_text().splitlines()) < 80
    (tmp_path / "sitecustomize.py").write_text(f"from fdn.parts import *\nPARTS.append({ENTRY})\n")
    (saved := tmp_path / "saved").mkdir()
    keys = Keys(tmp_path / "keys")
    keys.make("editor", "client")
    keys.rule(Rule("allow", "editor", "write", "notes"))
    keys.rule(Rule("allow", "editor", "admin", "node.work"))
    cluster.environment |= {
        "PYTHONPATH": f"{tmp_path}{os.pathsep}{cluster.environment['PYTHONPATH']}",
        "FDN_NOTES__FOLDER": str(saved),
        "FDN_HTTP": "127.0.0.1:0",
    }
    seed = endpoint_of(launch(cluster, keys.of("n1")))
    two, three = (launch(cluster, keys.of(name), seed) for name in ("n2", "n3"))
    target, _ = endpoint_of(two), endpoint_of(three)

    def note(user):
        cluster.environment["FDN_KEY_FILE"] = keys.of(user)
        return cluster.command("--join", target, "--timeout", "30s", "note", f"by {user}")

    def notes_at_n3():
        address = re.search(r"HTTP at http://([\d.:]+)", (cluster.folder / "n3.log").read_text())[1]
        with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
            connection.request("GET", "/notes")
            return json.load(connection.getresponse())

    with sync.Client(target, key_file=keys.of("editor"), timeout=30) as client:

        def stats():
            return eventually("n2 counts", lambda: client.call("fdn.node.work", channel="coordination"))["parts"]

        assert "'shop' may not write 'notes'" in note("shop").stderr
        assert "notes" not in stats()
        assert note("editor").returncode == 0
        assert stats()["notes"] == {"writes": 1}
    assert eventually("n3 has the record of n2", notes_at_n3) == {"n2": "by editor"}
    two.terminate()
    two.wait(60)
    assert (saved / "n2").read_text() == "by editor"
    assert "notes, 0 of 1 left" in (cluster.folder / "n2.log").read_text()


def test_ask_all_names_the_killed_the_stopped_and_the_denying_member_of_ten(cluster, tmp_path):
    keys = Keys(tmp_path / "keys")
    for number in range(4, 11):
        keys.make(f"n{number}")
    strict = shutil.copytree(keys.path, tmp_path / "strict")
    KeyFolder(strict).rule(Rule("deny", "n1", "admin", "node.stats"))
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
