"""A revocation is never undone in silence: not by a push, a pull, a restore or an outdated file."""

import asyncio
import shutil
from pathlib import Path

import pytest

import fdn
import fdn.sync
from fdn.assembly import access_control
from fdn.cli.root import run
from fdn.errors import Denied
from fdn.keys.audit import entries
from fdn.keys.authorized import Authorized
from fdn.keys.key_files import AUTHORIZED, KeyFolder, read_authorized, write_authorized
from fdn.keys.rules import Rule
from tests.integration.node.keyed import HARD_TIMEOUT_S, Keys, until


class Site:
    """An operator's key folder, and a folder of its own for each node."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
        self.path = path
        self.keys = Keys(path / "keys")
        self._capsys = capsys
        monkeypatch.setenv("FDN_KEY_FILE", self.keys.of("n1"))
        # On a loaded machine, a node must not fall back to its own set.
        monkeypatch.setattr("fdn.keys.authorized_replication._FETCH_TIMEOUT_S", HARD_TIMEOUT_S)
        monkeypatch.setattr(access_control, "_HOLD_ALONE_S", 600.0)
        self.ship("n1", "n2")

    def ship(self, *names: str) -> None:
        for name in names:
            (self.path / name).mkdir(exist_ok=True)
            for file in (AUTHORIZED, f"{name}.key"):
                shutil.copy(self.keys.path / file, self.path / name)

    def set_revision(self, name: str, revision: int) -> None:
        found = read_authorized(self.path / name)
        write_authorized(self.path / name, Authorized(found.entries, revision, found.rules.all))

    def node(self, name: str, *apps: fdn.App, **settings) -> fdn.sync.Node:
        key_file = str(self.path / name / f"{name}.key")
        return fdn.sync.Node(*apps, key_file=key_file, bind="tcp://127.0.0.1:0", **settings)

    def worker(self, seed: fdn.sync.Node, *apps: fdn.App) -> fdn.sync.Node:
        return self.node("n2", *apps, join=[seed.endpoint], stateless=True)

    def run(self, node: fdn.sync.Node, *words: str) -> str:
        """Run a command, and return its warnings."""
        self._capsys.readouterr()
        assert run([*words, "--join", node.endpoint]) == 0
        return "\n".join(it for it in self._capsys.readouterr().err.splitlines() if it.startswith("warning"))

    def admits_shop(self, node: fdn.sync.Node) -> bool:
        try:
            with fdn.sync.Client(node.endpoint, key_file=self.keys.of("shop"), timeout=40):
                return True
        except Denied:
            return False


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Site:
    return Site(tmp_path, monkeypatch, capsys)


def wait(holds, what: str) -> None:
    asyncio.run(until(holds, what))


def kinds(node: fdn.sync.Node) -> set[str]:
    return {it.kind for it in node.problems.ls()}


@pytest.mark.parametrize("ahead", [("keys",), ("n2",), ("keys", "n2")])
def test_a_push_passes_every_revision_that_the_store_has_lost(site: Site, ahead: tuple[str, ...]):
    for name in ahead:
        site.set_revision(name, 7)
    with site.node("n1") as one, site.worker(one) as two:
        site.keys.revoke("shop")
        site.run(one, "keys", "push")
        assert site.keys.authorized().revision == 8
        wait(lambda: not site.admits_shop(two), "the worker has the revocation")


def test_a_node_that_ignores_the_pushed_set_is_a_problem_until_the_next_push(site: Site):
    site.set_revision("n2", 7)
    with site.node("n1") as one:
        site.keys.revoke("shop")
        site.run(one, "keys", "push")
        with site.worker(one) as two:
            wait(lambda: "keys_ignored" in kinds(one), "the worker reports it")
            site.run(one, "keys", "push")
            wait(lambda: not site.admits_shop(two) and "keys_ignored" not in kinds(one), "the push mends it")


@pytest.mark.parametrize(("edited", "was_pushed"), [("n1", True), ("n2", True), ("n1", False)])
def test_a_push_names_the_revocation_that_it_undoes(site: Site, edited: str, was_pushed: bool):
    with site.node("n1") as one, site.worker(one) as two:
        if was_pushed:
            assert not site.run(one, "keys", "push")
            wait(lambda: read_authorized(site.path / edited).revision, "the node has written the set")
        KeyFolder(site.path / edited).revoke("shop")
        wait(lambda: not site.admits_shop(one if edited == "n1" else two), "the revocation is in force")
        site.keys.make("late", "client")
        warning = site.run(one, "keys", "push")
        assert "added client shop" in warning
        assert edited in warning
        assert "late" not in warning


def test_a_pull_names_what_it_changes(site: Site):
    with site.node("n1") as one:
        site.run(one, "keys", "push")
        assert not site.run(one, "keys", "pull")
        site.keys.revoke("shop")
        site.keys.make("late", "client")
        warning = site.run(one, "keys", "pull")
        assert "added client shop" in warning
        assert "revoked client late" in warning


@pytest.mark.parametrize("was_pushed", [True, False])
def test_a_restore_keeps_a_later_revocation_or_names_the_key(site: Site, was_pushed: bool):
    backup = str(site.path / "a.fdn")
    with site.node("n1") as one:
        if was_pushed:
            site.run(one, "keys", "push")
        one.kv.put("color", "red")
        site.run(one, "backup", backup)
    site.keys.revoke("shop")
    site.ship("n1")
    with site.node("n1") as one:
        warning = site.run(one, "restore", backup)
        assert ("has newer ones" if was_pushed else "added client shop") in warning
        assert site.admits_shop(one) is not was_pushed


def test_a_worker_with_an_outdated_file_starts_with_the_pushed_set(site: Site):
    site.keys.set_rule(Rule("deny", "n2", "serve", "echo"))
    site.ship("n2")
    site.keys.set_rule(Rule("deny", "n2", "serve", "echo"), remove=True)
    site.keys.revoke("shop")
    app = fdn.App()
    app.service("echo")(lambda text: text)
    with site.node("n1") as one:
        site.run(one, "keys", "push")
        with site.worker(one, app) as two:
            assert not site.admits_shop(two)


def test_a_joining_node_welcomes_no_client_before_it_has_the_pushed_set(site: Site, monkeypatch: pytest.MonkeyPatch):
    catch_up = access_control.AccessControl.catch_up
    has_joined, may_catch_up = asyncio.Event(), asyncio.Event()

    async def late(access: access_control.AccessControl, control) -> None:
        has_joined.set()
        await may_catch_up.wait()
        await catch_up(access, control)

    async def scenario(seed: str) -> None:
        two = fdn.Node(key_file=str(site.path / "n2/n2.key"), join=[seed], stateless=True)
        starting = asyncio.create_task(two.start())
        await has_joined.wait()
        shop = fdn.Client(two.endpoint, key_file=site.keys.of("shop"), timeout=40)
        connecting = asyncio.create_task(shop.connect())
        await until(lambda: connecting.done() or two._control.links._sessions._held, "the client has said HELLO")
        may_catch_up.set()
        await starting
        try:
            with pytest.raises(Denied):
                await connecting
        finally:
            await shop.close()
            await two.stop()

    with site.node("n1") as one:
        site.keys.revoke("shop")
        site.run(one, "keys", "push")
        monkeypatch.setattr(access_control.AccessControl, "catch_up", late)
        monkeypatch.setattr(access_control, "_HOLD_S_MAX", 600.0)
        monkeypatch.setattr("fdn.keys.authorized_replication._POLL_S", 600.0)
        asyncio.run(scenario(one.endpoint))


def test_the_audit_log_records_a_change_made_while_the_node_was_stopped(site: Site):
    audit = site.path / "audit.log"
    for is_revoked in (False, True, False):
        if is_revoked:
            site.keys.revoke("shop")
            site.ship("n1")
        with site.node("n1", audit_file=str(audit)):
            pass
    assert [it["why"][:19] for it in entries(audit)] == ["revoked client shop"]
