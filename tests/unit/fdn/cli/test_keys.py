import json
from pathlib import Path
from typing import Any

import pytest

from fdn.cli.root import run
from fdn.hosting.processes.ports import free_port
from fdn.keys.key_files import read_key


def keys(capsys: pytest.CaptureFixture[str], *arguments: str, status: int = 0) -> Any:
    assert run(["keys", *arguments, "--json"]) == status
    out, err = capsys.readouterr()
    return json.loads(out) if status == 0 else json.loads(err)["error"]


def test_the_lifecycle_of_a_key(capsys: pytest.CaptureFixture[str]):
    assert keys(capsys, "init") == {"folder": "keys"}
    made = keys(capsys, "issue", "n1")
    assert made == {"name": "n1", "role": "node", "key": made["key"], "until": None, "file": "keys/n1.key"}
    assert read_key("keys/n1.key").entry.key.hex() == made["key"]
    shop = keys(capsys, "issue", "shop", "--client", "--days", "30")
    assert (shop["role"], shop["until"][:2], shop["until"][-1]) == ("client", "20", "Z")
    assert run(["keys", "rotate", "n1"]) == 0
    assert f"fdn keys revoke {made['key'][:16]}" in capsys.readouterr().err
    assert len(keys(capsys, "ls", "n1")) == 2
    assert keys(capsys, "revoke", made["key"][:16], "--yes") == [{k: v for k, v in made.items() if k != "file"}]
    assert read_key("keys/n1.key").entry.key.hex() == keys(capsys, "ls", "n1")[0]["key"]
    keys(capsys, "revoke", "n1", "--yes")
    assert keys(capsys, "authorize", "n1", made["key"].upper()) == {k: v for k, v in made.items() if k != "file"}
    assert [row["name"] for row in keys(capsys, "ls")] == ["shop", "n1"]


def test_mistakes_are_named(capsys: pytest.CaptureFixture[str]):
    assert "fdn keys init" in keys(capsys, "ls", status=2)["hint"]
    keys(capsys, "init")
    assert keys(capsys, "init", status=8)["code"] == "conflict"
    assert "64 hexadecimal digits" in keys(capsys, "authorize", "n1", "abc", status=2)["message"]
    assert "expected ROLE NAME KEY" in keys(capsys, "issue", "N 1", status=2)["message"]
    assert keys(capsys, "rotate", "n1", status=4)["code"] == "not_found"
    assert keys(capsys, "revoke", "n1", "--yes", status=4)["code"] == "not_found"
    assert "pass --yes" in keys(capsys, "revoke", "n1", status=2)["message"]


def test_the_folder_is_that_of_the_settings(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch):
    keys(capsys, "init", "--dir", "elsewhere")
    assert Path("elsewhere/authorized").exists()
    monkeypatch.setenv("FDN_KEY_FILE", "elsewhere/n1.key")
    assert keys(capsys, "issue", "n1")["file"] == "elsewhere/n1.key"


def test_a_repeated_rotation_names_each_key_to_revoke(capsys: pytest.CaptureFixture[str]):
    keys(capsys, "init")
    former = [keys(capsys, command, "n1")["key"][:16] for command in ("issue", "rotate")]
    assert run(["keys", "rotate", "n1"]) == 0
    assert [line.partition("fdn keys revoke ")[2] for line in capsys.readouterr().err.splitlines()] == former


@pytest.mark.parametrize(("days", "year"), [((), "2"), (("--days", "36500"), "21"), (("--days", "inf"), "None")])
def test_a_rotation_keeps_the_expiry(capsys: pytest.CaptureFixture[str], days: tuple[str], year: str):
    keys(capsys, "init")
    before = keys(capsys, "issue", "guest", "--client", "--days", "30")["until"]
    assert run(["keys", "rotate", "guest", *days]) == 0
    capsys.readouterr()
    after = keys(capsys, "ls")[-1]["until"]
    assert (str(after).startswith(year), after == before) == (True, not days)


def test_the_rotation_of_an_expired_key_needs_a_new_expiry(capsys: pytest.CaptureFixture[str]):
    keys(capsys, "init")
    keys(capsys, "issue", "guest", "--client", "--days", "0")
    assert "--days" in keys(capsys, "rotate", "guest", status=2)["hint"]
    assert len(keys(capsys, "ls")) == 1


@pytest.mark.parametrize(
    ("first", "refused"),
    [
        ("keys issue shop", "acl set allow shop call math"),
        ("keys issue shop", "acl set allow @node call math"),
        ("acl set allow shop call math", "keys issue shop"),
        ("acl set allow shop call math", f"keys authorize shop {'0f' * 32}"),
    ],
)
def test_a_nodes_key_gets_no_allow_rule(capsys: pytest.CaptureFixture[str], first: str, refused: str):
    keys(capsys, "init")
    assert run(first.split()) == 0
    before = {it: it.read_bytes() for it in Path("keys").iterdir()}
    assert run(refused.split()) == 2
    assert "--client" in capsys.readouterr().err
    assert {it: it.read_bytes() for it in Path("keys").iterdir()} == before


@pytest.mark.parametrize("key_file", ["keys/ops.key", ""])
def test_an_absent_cluster_permits_only_its_first_grants(
    key_file: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("FDN_JOIN", f"127.0.0.1:{free_port()}")
    monkeypatch.setenv("FDN_KEY_FILE", key_file)
    for line in ("keys init", "keys issue ops", "keys issue shop --client", "acl set allow shop call math"):
        assert run(line.split()) == 0
    file = Path("keys/authorized")
    for revision, line in ((0, "keys revoke shop --yes"), (0, "acl set deny shop call math"), (1, "keys issue n1")):
        file.write_text(before := file.read_text() + "# revision 1\n" * revision)
        capsys.readouterr()
        assert run(line.split()) == 3
        assert ("FDN_JOIN=[]" in capsys.readouterr().err, file.read_text()) == (True, before)
    monkeypatch.setenv("FDN_JOIN", "[]")
    monkeypatch.delenv("FDN_KEY_FILE")
    assert run(["keys", "revoke", "shop", "--yes"]) == 0
    assert "fdn keys push" in capsys.readouterr().err
