import json
from pathlib import Path
from typing import Any

import pytest

from fdn.cli.root import run
from fdn.keys.key_files import read_authorized


@pytest.fixture(autouse=True)
def folder(capsys: pytest.CaptureFixture[str]) -> None:
    for words in (["init"], ["issue", "n1"], ["issue", "shop", "--client"]):
        assert run(["keys", *words]) == 0
    capsys.readouterr()


def acl(capsys: pytest.CaptureFixture[str], *arguments: str, status: int = 0) -> Any:
    assert run(["acl", *arguments, "--json"]) == status
    out, err = capsys.readouterr()
    return json.loads(out or err)


def test_the_lifecycle_of_a_rule(capsys: pytest.CaptureFixture[str]):
    assert acl(capsys, "check", "shop", "call", "billing.charge", status=7) == {
        "allowed": False,
        "rule": "deny @client all >",
    }
    acl(capsys, "set", "allow", "shop", "call", "billing.*")
    assert acl(capsys, "check", "shop", "call", "billing.charge")["rule"] == "allow shop call billing.*"
    acl(capsys, "set", "deny", "shop", "call", "billing.*")  # in its place
    assert not acl(capsys, "check", "shop", "call", "billing.charge", status=7)["allowed"]
    assert [" ".join(row.values()) for row in acl(capsys, "ls")] == [
        "deny shop call billing.*",
        "allow @node all >",
        "deny @client all >",
    ]
    assert [row["who"] for row in acl(capsys, "ls", "n1")] == ["@node"]
    acl(capsys, "set", "default", "shop", "call", "billing.*")
    assert [row["who"] for row in acl(capsys, "ls", "shop")] == ["@client"]


def test_all_that_somebody_may_do_to_something(capsys: pytest.CaptureFixture[str]):
    assert not any(row["allowed"] for row in acl(capsys, "check", "shop", "billing.charge", status=7))
    acl(capsys, "set", "allow", "shop", "call", "billing.*")
    rows = acl(capsys, "check", "shop", "billing.charge")
    assert [row["act"] for row in rows if row["allowed"]] == ["call"]
    assert {"act": "publish", "allowed": False, "rule": "deny @client all >"} in rows


def test_mistakes_are_named(capsys: pytest.CaptureFixture[str]):
    assert (
        "'shop!' is not a valid WHO" in acl(capsys, "set", "allow", "shop!", "call", "a", status=2)["error"]["message"]
    )
    assert acl(capsys, "set", "default", "shop", "call", "a", status=4)["error"]["code"] == "not_found"
    assert acl(capsys, "ls", "nobody", status=4)["error"]["code"] == "not_found"
    assert acl(capsys, "check", "nobody", "call", "a", status=4)["error"]["code"] == "not_found"
    assert "shout is not a valid ACT" in acl(capsys, "check", "shop", "shout", "a", status=2)["error"]["message"]
    assert run(["acl", "set", "allow", "late", "call", "a"]) == 0
    assert "late has no key yet" in capsys.readouterr().err


@pytest.mark.parametrize("kept", [b"allow n1 call k\xf6ln", b"# unreadable: k\xf6ln", b"# unreadable: \0a"])
def test_a_kept_line_that_is_not_utf_8_is_named_and_hides_no_rule(kept, capsys):
    path = Path("keys/authorized")
    path.write_bytes(path.read_bytes() + kept + b"\n")
    acl(capsys, "set", "deny", "n1", "call", "billing.>")
    authorized = read_authorized(path.parent)
    assert authorized.refused == ("line 5: not UTF-8 text; save the file as UTF-8",)
    assert [*map(str, authorized.rules.all)] == ["deny n1 call billing.>"]


def test_a_rule_that_can_match_nothing_is_refused_and_can_be_removed(capsys):
    assert "billing.>" in acl(capsys, "set", "deny", "n1", "call", "billing*", status=2)["error"]["message"]
    path = Path("keys/authorized")
    path.write_text(path.read_text() + "deny n1 call billing*  # until May\n", encoding="utf-8-sig")
    assert "authorized: line 5" in acl(capsys, "check", "n1", "call", "a", status=2)["error"]["message"]
    assert len(acl(capsys, "ls", status=2)) == 3
    acl(capsys, "set", "default", "n1", "call", "billing*")
    assert len(acl(capsys, "ls")) == 2
    assert path.read_text().endswith("\n# until May\n")


@pytest.mark.parametrize("new_key", ["issue shop --client", f"authorize shop {'ab' * 32} --client"])
def test_the_rules_that_outlive_a_key_are_named(capsys, new_key):
    acl(capsys, "set", "allow", "shop", "read", "payroll/>")
    for command, is_named in (("rotate shop", False), ("revoke shop --yes", True), (new_key, True)):
        assert run(["keys", *command.split()]) == 0
        assert ("allow shop read payroll/>" in capsys.readouterr().err) == is_named


@pytest.mark.parametrize(
    ("rule", "hint"),
    [("read payroll/", "payroll/>"), ("call ledger", "'ledger.*'"), ("serve mine.*", "'mine'"), ("call a.*", "")],
)
def test_a_deny_rule_that_may_miss_its_target_is_stored_with_a_hint(capsys, rule, hint):
    assert run(["acl", "set", "deny", "shop", *rule.split()]) == 0
    said = capsys.readouterr().err
    assert hint in said
    assert len(said.splitlines()) == 1 + bool(hint)  # one line says that only the folder has changed
