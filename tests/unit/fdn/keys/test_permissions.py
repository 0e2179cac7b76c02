import logging
import shlex
from pathlib import Path
from typing import Any

import pytest

from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.keyring import Keyring
from fdn.keys.permissions import Permissions
from fdn.keys.rules import Rule


class Rig:
    """Node n1, the client `shop` that may call billing.*, and what is noted."""

    def __init__(self, path: Path) -> None:
        self.folder = KeyFolder(path)
        self.folder.init()
        ring = Keyring(
            str(self.folder.issue(AuthorizedKey("node", "n1", b"\1" * 32), b"s" * 32)), lambda who, why: None
        )
        self.folder.authorize(AuthorizedKey("client", "shop", b"\2" * 32))
        self.folder.set_rule(Rule("allow", "shop", "call", "billing.*"))
        assert ring.reload()
        self.ring = ring
        self.noted: list[tuple[str, str, str]] = []
        self.permissions = Permissions(ring, lambda *note: self.noted.append(note))


@pytest.fixture
def rig(tmp_path: Path) -> Rig:
    return Rig(tmp_path / "keys")


def test_a_suggested_command_holds_no_control_character_and_no_loose_quote(rig: Rig):
    assert rig.permissions.denial("shop-1", "publish", "a\x1b[2J\n").hint.isprintable()
    command = rig.permissions.denial("shop-1", "publish", "a';id'").hint.split("`")[1]
    assert shlex.split(command) == ["fdn", "acl", "set", "allow", "shop", "publish", "a';id'"]


def test_a_denied_act_names_its_rule_and_is_noted_once(rig: Rig, caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.INFO)
    assert rig.permissions.denial("shop-1", "call", "billing.charge") is None
    assert rig.permissions.denial("n1-1", "admin", "topology.set") is None
    assert not rig.noted
    for _ in range(3):
        denied = rig.permissions.denial("shop-1", "publish", "news")
    assert denied is not None
    assert denied.message == "'shop' may not publish 'news': the rule is `deny @client all >`"
    assert denied.facts == {"rule": "deny @client all >", "act": "publish", "what": "news"}
    assert "fdn acl set allow shop publish 'news'" in denied.hint
    assert rig.noted == [("act denied", "shop-1", denied.message)]
    assert caplog.messages == [f"denied: {denied.message}"]


def test_a_rule_that_was_made_on_purpose_is_not_to_be_overruled(rig: Rig):
    rig.folder.set_rule(Rule("deny", "shop", "call", "billing.refund"))
    rig.ring.reload()
    denied = rig.permissions.denial("shop-1", "call", "billing.refund")
    assert denied is not None
    assert denied.hint == "`fdn acl ls shop` lists its permissions"


def test_a_peer_without_a_key_has_no_permissions(rig: Rig):
    denied = rig.permissions.denial("gone-1", "call", "billing.charge")
    assert denied is not None
    assert "this name has no key" in denied.message


@pytest.mark.parametrize(
    ("request_", "payload", "why"),
    [
        ("fdn.node.ping", None, ""),
        ("fdn.node.leave", None, "may not admin 'node.leave'"),
        ("fdn.kv.txn", {"then": [{"op": "put", "key": "a"}]}, "may not write 'a'"),
        ("fdn.session.open", {}, "may not hold '>'"),
    ],
)
def test_system_requests(rig: Rig, request_: str, payload: Any, why: str):
    denied = rig.permissions.request_denial("shop-1", request_, payload)
    assert why in str(denied)
    assert (denied is None) == (why == "")
    assert rig.permissions.request_denial("n1-1", request_, payload) is None


def test_a_session_needs_some_hold_or_write_permission(rig: Rig):
    rig.folder.set_rule(Rule("allow", "@client", "hold", "lock/nightly"))
    rig.ring.reload()
    assert rig.permissions.request_denial("shop-1", "fdn.session.open", {}) is None
    assert rig.permissions.request_denial("shop-1", "fdn.line.enter", {"name": "nightly"}) is None
    assert rig.permissions.request_denial("shop-1", "fdn.line.enter", {"name": "other"}) is not None
