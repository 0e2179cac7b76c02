import asyncio
from pathlib import Path

import pytest

from fdn.assembly.access_control import AccessControl
from fdn.errors import ConfigError
from fdn.keys.audit import entries
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.log_suppression import ENTRIES_PER_PEER_MAX
from fdn.runtime.diagnostics.facts import Fact
from fdn.settings import Settings
from fdn.transports.wire.handshake import Role
from tests.unit.fdn.harness import virtual


@pytest.fixture
def key_file(tmp_path: Path) -> str:
    folder = KeyFolder(tmp_path / "keys")
    folder.init()
    return str(folder.issue(AuthorizedKey("node", "n1", b"\1" * 32), b"s" * 32))


@virtual
async def test_a_refused_peer_is_recorded_and_notified(key_file: str, tmp_path: Path):
    facts: list[Fact] = []
    settings = Settings(key_file=key_file, audit_file=str(tmp_path / "audit.log"))
    access = AccessControl(settings, asyncio.get_running_loop(), facts.append, lambda: 0.0)
    assert access.keyring.name == "n1"
    assert access.check_key(b"\1" * 32, "n1-1", Role.NODE, "n1") == ""
    assert "may not speak for" in access.check_key(b"\1" * 32, "n2-1", Role.NODE, "n2")
    access.keyring.on_refused("", "10.0.0.9", "it has no key")
    assert access.permissions.denial("n2-1", "call", "a") is not None
    await asyncio.sleep(0)
    assert len(facts) == 1
    await access.close()
    written = list(entries(tmp_path / "audit.log"))
    assert [entry["what"] for entry in written] == ["peer denied", "connection refused", "act denied"]


@virtual
async def test_ever_new_names_cannot_flood_the_audit_log(key_file: str, tmp_path: Path):
    settings = Settings(key_file=key_file, audit_file=str(tmp_path / "audit.log"))
    access = AccessControl(settings, asyncio.get_running_loop(), lambda fact: None, lambda: 0.0)
    for number in range(200):
        assert access.check_key(b"\1" * 32, f"x{number}-1", Role.NODE, "")
    await access.close()
    assert len(list(entries(tmp_path / "audit.log"))) == ENTRIES_PER_PEER_MAX


@virtual
async def test_changes_are_recorded_also_when_made_in_a_file(key_file: str, tmp_path: Path):
    settings = Settings(key_file=key_file, audit_file=str(tmp_path / "audit.log"))
    access = AccessControl(settings, asyncio.get_running_loop(), lambda fact: None, lambda: 0.0)
    access.record_set()
    folder = KeyFolder(Path(key_file).parent)
    for _ in range(2):
        folder.authorize(AuthorizedKey("client", "shop", b"\2" * 32))
        assert access.keyring.reload()
        folder.revoke("shop")
        assert access.keyring.reload()
    await access.close()
    added, revoked = (f"{word} client shop 0202020202020202..." for word in ("added", "revoked"))
    written = [(entry["what"], entry["why"]) for entry in entries(tmp_path / "audit.log")]
    assert written == [("authorised set in force", why) for why in (added, revoked, added, revoked)]


@virtual
async def test_a_key_is_for_one_node(key_file: str):
    with pytest.raises(ConfigError, match="is the key of 'n1', and this node is 'n7'"):
        AccessControl(Settings(key_file=key_file, name="n7"), asyncio.get_running_loop(), print, lambda: 0.0)
