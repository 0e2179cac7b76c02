import asyncio
import errno
import logging
from pathlib import Path

import pytest

from fdn.errors import ConfigError
from fdn.keys.authorized import Authorized, AuthorizedKey, utc
from fdn.keys.key_files import AUTHORIZED, KeyFolder, read_authorized, write_authorized
from fdn.keys.keyring import Keyring, KeyWatch
from fdn.testing import virtual
from fdn.transports.keys import OTHER_KEY
from fdn.transports.wire.handshake import Role

ONE, TWO, SHOP = b"\1" * 32, b"\2" * 32, b"\3" * 32


class Rig:
    def __init__(self, path: Path) -> None:
        self.folder = KeyFolder(path)
        self.folder.init()
        self.path = str(self.folder.issue(AuthorizedKey("node", "n1", ONE), b"s" * 32))
        self.folder.authorize(AuthorizedKey("node", "n2", TWO))
        self.folder.authorize(AuthorizedKey("client", "shop", SHOP))
        self.told: list[tuple[str, str]] = []
        self.ring = Keyring(self.path, lambda who, reason: self.told.append((who, reason)))


@pytest.fixture
def rig(tmp_path: Path) -> Rig:
    return Rig(tmp_path / "keys")


def test_only_authorized_keys_may_connect(rig: Rig):
    ring = rig.ring
    assert (ring.name, ring.public, ring.secret) == ("n1", ONE, b"s" * 32)
    assert ring.refusal(SHOP) == ""
    assert ring.refusal(b"\4" * 32) == "key 0404040404040404... is not authorised"
    assert ring.listeners("n2-0123456789abcdef") == [TWO]
    assert ring.listeners("shop-1") == []  # a client's key is none to listen with
    assert ring.listeners("") == [TWO, ONE]  # ourselves last: seeds are seldom our own address


@pytest.mark.parametrize(
    ("key", "node", "role", "why"),
    [
        (TWO, "n2-1", Role.NODE, ""),
        (TWO, "n2-1", Role.CLIENT, ""),
        (SHOP, "shop-1", Role.CLIENT, ""),
        (None, "n2-1", Role.NODE, ""),  # over relays
        (TWO, "n1-1", Role.NODE, "its key is that of 'n2': it may not speak for 'n1-1'"),
        (TWO, "n1-1", Role.CLIENT, "may not speak for"),
        (SHOP, "shop-1", Role.NODE, "'shop' cannot be a member"),
        (None, "shop-1", Role.NODE, "'shop' cannot be a member"),
        (None, "n3-1", Role.NODE, "no authorised key"),
        (b"\4" * 32, "n2-1", Role.NODE, "no authorised key"),
        (TWO, "n2", Role.NODE, "may not speak for"),
        (TWO, "", Role.NODE, "may not speak for"),
    ],
)
def test_a_peer_cannot_impersonate_another(rig: Rig, key: bytes | None, node: str, role: Role, why: str):
    said = rig.ring.identity_refusal(key, node, role)
    assert why in said
    assert bool(why) == bool(said)


def test_a_member_is_called_as_its_key_is(rig: Rig):
    assert "may not be called 'n1'" in rig.ring.identity_refusal(TWO, "n2-1", Role.NODE, "n1")
    assert rig.ring.identity_refusal(TWO, "n2-1", Role.NODE, "n2") == ""
    assert rig.ring.identity_refusal(SHOP, "shop-1", Role.CLIENT, "The shop") == ""  # nobody is found by a client's


def test_over_relays_any_key_of_a_name_is_good_enough(tmp_path: Path):
    now = 1000.0
    rig = Rig(tmp_path / "keys")
    rig.folder.authorize(AuthorizedKey("node", "n3", b"\6" * 32, utc(now)))
    ring = Keyring(rig.path, lambda who, reason: None, lambda: now)
    assert "was authorised until" in ring.identity_refusal(None, "n3-1", Role.NODE)
    rig.folder.authorize(AuthorizedKey("node", "n3", b"\7" * 32))
    assert ring.reload()
    assert ring.identity_refusal(None, "n3-1", Role.NODE) == ""


def test_changes_are_taken_over(rig: Rig, caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.INFO)
    assert not rig.ring.reload()
    rig.folder.revoke("n2")
    assert rig.ring.reload()
    assert "revoked node n2 0202020202020202..." in caplog.text
    assert rig.ring.refusal(TWO)
    assert not rig.ring.reload()


def test_a_broken_set_leaves_the_last_good_one_in_force(rig: Rig, caplog: pytest.LogCaptureFixture):
    file = rig.folder.path / AUTHORIZED
    good = file.read_text()
    for broken in ("node\n", None):
        file.write_text(broken) if broken else file.unlink()
        assert not rig.ring.reload()
        assert "the previous authorised set stays in force" in caplog.text
        assert not rig.ring.refusal(TWO)
        caplog.clear()
    file.write_text(good.replace("node n1", "node n3"))
    assert rig.ring.reload()


def test_our_own_end_is_an_error(rig: Rig, caplog: pytest.LogCaptureFixture):
    rig.folder.revoke("n1")
    assert rig.ring.reload()
    assert "the key of this node, n1, is not authorised any more" in caplog.text


def test_only_an_authorised_node_begins(rig: Rig):
    client = rig.folder.issue(AuthorizedKey("client", "app", b"\5" * 32), b"t" * 32)
    rig.folder.revoke("n1")
    for path in (str(client), rig.path):
        with pytest.raises(ConfigError, match="not the key of an authorised node"):
            Keyring(path, lambda who, reason: None)


def test_a_stranger_cannot_fill_the_log(rig: Rig, caplog: pytest.LogCaptureFixture):
    for _ in range(100):
        rig.ring.on_refused("", "10.0.0.9", "it has no key")
    rig.ring.on_refused("", "10.0.0.8", "it has no key")
    assert rig.told == [("10.0.0.9", "it has no key"), ("10.0.0.8", "it has no key")]
    assert len(caplog.records) == 2
    caplog.set_level(logging.INFO)
    rig.ring.on_refused("tcp://here:1", "", OTHER_KEY)
    rig.ring.report_failed_handshakes(is_last=True)
    assert caplog.records[-1].levelno == logging.INFO  # it happens whenever somebody has only an address


def test_the_watch_reports_changes(rig: Rig):
    async def scenario() -> None:
        changed = asyncio.Event()
        watch = KeyWatch(rig.ring, asyncio.get_running_loop(), changed.set)
        rig.folder.revoke("n2")
        async with asyncio.timeout(20):
            await changed.wait()
        watch.close()
        assert rig.ring.refusal(TWO)

    asyncio.run(scenario())


def test_a_revocation_survives_a_restart_that_resets_the_key_folder(rig, tmp_path):
    def restart(key_file=rig.path):
        return Keyring(key_file, lambda who, reason: None, data_dir=str(tmp_path))

    file = rig.folder.path / "authorized"
    deployed, ring = file.read_text(), restart()
    ring.adopt_agreed(Authorized([it for it in ring.authorized.entries if it.name != "shop"], 1))
    ring.persist()
    file.write_text(deployed)
    (tmp_path / "authorized").chmod(0o660)
    assert restart().refusal(SHOP)
    file.write_text(f"# revision 1\n{deployed}")  # an operator authorises it again, on top of the agreed set
    assert not restart().refusal(SHOP)
    anew = KeyFolder(tmp_path / "anew")
    anew.init()
    assert restart(str(anew.issue(AuthorizedKey("node", "n1", b"n" * 32), b"s" * 32))).refusal(TWO)
    (tmp_path / "authorized").write_text("")
    with pytest.raises(ConfigError, match="is damaged"):
        restart()


@pytest.mark.parametrize("is_edited", [False, True])
@virtual
async def test_a_failed_write_is_logged_once_and_repeated_but_spares_a_later_edit(
    rig, tmp_path, monkeypatch, caplog, is_edited
):
    def fail(*args, **options):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("fdn.keys.keyring.offload", lambda work: work())
    monkeypatch.setattr("fdn.keys.keyring.write_authorized", fail)
    ring = Keyring(rig.path, lambda who, reason: None, data_dir=str(tmp_path))
    watch = KeyWatch(ring, asyncio.get_running_loop(), lambda: None)
    newest = Authorized([it for it in ring.authorized.entries if it.name != "shop"], 1)
    ring.adopt_agreed(newest)
    await asyncio.sleep(60)
    assert caplog.text.count("keeps an old set") == 2  # the key folder, and the data directory
    if is_edited:
        newest = Authorized([it for it in newest.entries if it.name != "n2"], 1)
        write_authorized(rig.folder.path, newest)
    monkeypatch.setattr("fdn.keys.keyring.write_authorized", write_authorized)
    await asyncio.sleep(60)
    watch.close()
    assert read_authorized(rig.folder.path).lines == read_authorized(tmp_path).lines == newest.lines


def test_the_expiry_of_the_own_key_is_announced(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    day = 0
    folder = KeyFolder(tmp_path / "keys")
    folder.init()
    path = folder.issue(AuthorizedKey("node", "n1", ONE, utc(30 * 86_400)), b"s" * 32)
    ring = Keyring(str(path), lambda who, reason: None, lambda: day * 86_400.0)
    levels = []
    for day in (15, 17, 28, 29, 30, 31):  # noqa: B007 - the clock reads it
        ring.log_expiry()
        levels.append((problem := ring.expiry_problem()) and problem.level)
    assert levels == [None, "notice", "warning", "warning", "critical", "critical"]
    assert len(caplog.records) == 2
