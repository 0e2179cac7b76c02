"""A revocation holds: no push, pull, restore or outdated file undoes it."""

import asyncio
import os
import shutil
import tempfile
from pathlib import Path

import pytest

import fdn
import fdn.sync
from fdn.assembly import access_control
from fdn.cli.root import run
from fdn.errors import Conflict, Denied
from fdn.keys.audit import entries
from fdn.keys.authorized import Authorized
from fdn.keys.key_files import AUTHORIZED, KeyFolder, read_authorized, write_atomically, write_authorized
from fdn.keys.rules import Rule
from tests.integration.node.keyed import HARD_TIMEOUT_S, Keys, until

CONFLICT = 8
DENIAL = Rule("deny", "shop", "call", "math")
# Each kind of revocation: its command, and its change of a folder alone.
REVOCATIONS = {
    "key": ("keys revoke shop --yes", lambda folder: folder.revoke("shop")),
    "allow": ("acl set default shop call math", lambda folder: folder.set_rule(DENIAL, remove=True)),
    "deny": ("acl set deny @client call math", lambda folder: folder.set_rule(DENIAL._replace(who="@client"))),
}


def may_call(authorized: Authorized) -> bool:
    rule = authorized.deciding_rule("shop", "call", "math")
    return rule is not None and rule.effect == "allow"


def in_force(node: fdn.sync.Node) -> Authorized:
    return Authorized.parse(node.ask(node.id, "fdn.keys.get"))


def revoke_by_hand(folder: KeyFolder) -> None:
    file = folder.path / AUTHORIZED
    write_atomically(file, "".join(it for it in file.read_text().splitlines(True) if "client shop" not in it), 0o644)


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
        if not settings.get("stateless"):
            settings.setdefault("data_dir", tempfile.mkdtemp(dir=self.path))
        return fdn.sync.Node(*apps, key_file=key_file, bind="tcp://127.0.0.1:0", **settings)

    def worker(self, seed: fdn.sync.Node, *apps: fdn.App) -> fdn.sync.Node:
        return self.node("n2", *apps, join=[seed.endpoint], stateless=True)

    def run(self, node: fdn.sync.Node, *words: str, status: int = 0) -> str:
        """Run a command, and return its notes and errors."""
        self._capsys.readouterr()
        assert run([*words, "--join", node.endpoint]) == status
        return self._capsys.readouterr().err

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


@pytest.mark.long(keep_one_in=3)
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


@pytest.mark.parametrize("kind", REVOCATIONS)
def test_a_command_commits_its_one_change(site: Site, kind: str):
    site.keys.make("unpushed", "client")
    with site.node("n1") as one, site.worker(one) as two:
        site.run(one, *REVOCATIONS[kind][0].split())
        assert not may_call(in_force(one))
        wait(lambda: not may_call(in_force(two)), "the worker has the revocation")
        assert not in_force(one).entries_of("unpushed")
        assert site.keys.authorized().entries_of("unpushed")
        assert (site.keys.authorized().revision, may_call(site.keys.authorized())) == (1, False)


def test_an_outdated_folder_commits_on_top_of_a_colleagues_changes(site: Site):
    colleague = str(shutil.copytree(site.keys.path, site.path / "colleague"))
    with site.node("n1") as one:
        site.run(one, "keys", "revoke", "shop", "--yes", "--dir", colleague)
        site.run(one, "keys", "issue", "late", "--client", "--dir", colleague)
        site.run(one, "keys", "issue", "late", "--client", status=CONFLICT)
        site.run(one, "keys", "push", status=CONFLICT)
        site.run(one, "keys", "revoke", "late", "--yes")
        site.run(one, "keys", "issue", "new", "--client")
        assert {it.name for it in in_force(one).entries} == {"n1", "n2", "n3", "new"}
        assert site.keys.authorized().lines == in_force(one).lines


def test_an_operator_rotates_the_own_key_and_cannot_revoke_it(site: Site, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("FDN_KEY_FILE", site.keys.of("n3"))
    (former,) = site.keys.authorized().entries_of("n3")
    with site.node("n1") as one:
        site.run(one, "keys", "rotate", "n3")
        assert not (site.keys.path / "n3.former").exists()
        site.run(one, "keys", "revoke", former.key.hex(), "--yes")
        assert "own key" in site.run(one, "keys", "revoke", "n3", "--yes", status=2)
        assert in_force(one).entries_of("n3") == site.keys.authorized().entries_of("n3") != (former,)


@pytest.mark.parametrize(
    ("key", "revision", "line", "status"),
    [
        ("shop", 0, "keys issue late", 7),
        ("n1", 7, "keys revoke shop --yes", CONFLICT),
        ("n3", 0, "keys revoke n1 --yes", 2),
    ],
)
def test_a_change_that_the_cluster_refuses_changes_nothing(
    site: Site, monkeypatch: pytest.MonkeyPatch, key: str, revision: int, line: str, status: int
):
    monkeypatch.setenv("FDN_KEY_FILE", site.keys.of(key))
    site.set_revision("keys", revision)
    before = {it: it.read_bytes() for it in site.keys.path.iterdir()}
    with site.node("n1") as one:
        site.run(one, *line.split(), status=status)
        assert not in_force(one).revision
    assert {it: it.read_bytes() for it in site.keys.path.iterdir()} == before


@pytest.mark.parametrize("is_writable", [True, False])
def test_without_a_disk_a_revocation_holds_or_is_refused(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_writable: bool
):
    access = os.access  # root may write to any folder
    monkeypatch.setattr(
        os, "access", lambda path, mode: access(path, mode) and (is_writable or path != site.path / "n1")
    )
    with site.node("n1", data_dir="") as one:
        said = site.run(one, "keys", "revoke", "shop", "--yes", status=0 if is_writable else 2)
    assert ("data_dir" in said) == may_call(site.keys.authorized()) == (not is_writable)
    with site.node("n1", data_dir="") as one:
        assert site.admits_shop(one) is not is_writable


def test_a_command_without_a_key_changes_nothing(site: Site, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("FDN_KEY_FILE")
    with site.node("n1") as one:
        words = ("keys", "revoke", "shop", "--yes", "--dir", str(site.keys.path), "--join", "127.0.0.1:1")
        assert "FDN_KEY_FILE" in site.run(one, *words, status=3)
    assert may_call(site.keys.authorized())


def test_another_clusters_folder_commits_nothing(site: Site):
    other = Keys(site.path / "other")
    with site.node("n1") as one:
        assert "only" in site.run(one, "keys", "issue", "late", "--dir", str(other.path))
        site.run(one, "keys", "revoke", "shop", "--yes", "--dir", str(other.path), status=2)
        assert not in_force(one).revision


@pytest.mark.parametrize(
    ("edited", "was_pushed", "kind"),
    [("n1", True, "key"), ("n2", True, "hand"), ("n2", False, "hand"), ("n1", False, "allow"), ("n2", False, "deny")],
)
def test_a_revocation_on_one_node_stops_a_push_and_spreads_with_a_pull(
    site: Site, edited: str, was_pushed: bool, kind: str
):
    with site.node("n1") as one, site.worker(one) as two:
        if was_pushed:
            site.run(one, "keys", "push")
            wait(lambda: read_authorized(site.path / edited).revision, "the node has written the set")
        (revoke_by_hand if kind == "hand" else REVOCATIONS[kind][1])(KeyFolder(site.path / edited))
        wait(lambda: not may_call(in_force(one if edited == "n1" else two)), "the revocation is in force")
        assert f"(on {edited})" in site.run(one, "keys", "push", status=CONFLICT)
        with pytest.raises(Conflict, match="would undo"):
            one.ask(one.id, "fdn.keys.put", str(site.keys.authorized()))
        site.run(one, "keys", "pull")
        site.run(one, "keys", "push")
        wait(lambda: not may_call(in_force(one)) and not may_call(in_force(two)), "both have the revocation")


def test_a_commit_spreads_a_revocation_that_a_node_had_at_its_start_or_takes_it_back(site: Site):
    (shop,) = KeyFolder(site.path / "n2").revoke("shop")
    KeyFolder(site.path / "n2").revoke("n3")
    with site.node("n1") as one, site.worker(one):
        site.run(one, "keys", "push", status=CONFLICT)
        site.run(one, "keys", "authorize", "shop", shop.key.hex(), "--client")
        assert {it.name for it in in_force(one).entries} == {"n1", "n2", "shop"}
        assert site.keys.authorized().lines == in_force(one).lines


def test_a_member_that_only_lacks_a_new_key_stops_the_first_commit_and_no_push(site: Site):
    site.keys.make("late", "client")
    site.ship("n1")
    with site.node("n1") as one, site.worker(one):
        assert "the copy of n2" in site.run(one, "keys", "revoke", "shop", "--yes", status=CONFLICT)
        site.run(one, "keys", "push")
        site.run(one, "keys", "revoke", "shop", "--yes")


@pytest.mark.parametrize(("kind", "is_outdated"), [("hand", False), *((it, True) for it in REVOCATIONS)])
def test_a_pull_drops_no_unpushed_revocation(site: Site, kind: str, is_outdated: bool):
    with site.node("n1") as one:
        site.run(one, "keys", "push")
        (revoke_by_hand if kind == "hand" else REVOCATIONS[kind][1])(site.keys)
        if is_outdated:
            site.run(one, "keys", "issue", "late", "--client", "--dir", str(site.path / "n2"))
        assert "unpushed revocations" in site.run(one, "keys", "pull", status=CONFLICT)
        assert not may_call(site.keys.authorized())
        site.run(one, *(REVOCATIONS[kind][0] if is_outdated else "keys push").split())
        site.run(one, "keys", "pull")
        assert not may_call(in_force(one))


@pytest.mark.parametrize("was_pushed", [True, False])
def test_a_restore_changes_permissions_only_on_request(site: Site, was_pushed: bool):
    backup = str(site.path / "a.fdn")
    with site.node("n1") as one:
        if was_pushed:
            site.run(one, "keys", "push")
        one.kv.put("color", "red")
        site.run(one, "backup", backup)
    site.keys.revoke("shop")
    site.ship("n1")
    with site.node("n1") as one:
        assert "--only permissions" in site.run(one, "restore", backup)
        assert not site.admits_shop(one)
        assert "added client shop" in site.run(one, "restore", backup, "--only", "permissions")
        assert site.admits_shop(one)


@pytest.mark.parametrize("is_committed", [True, False])
def test_an_old_key_folder_undoes_no_revocation(site: Site, is_committed: bool):
    data_dir, file = str(site.path / "data"), site.path / "n1" / AUTHORIZED
    with site.node("n1", data_dir=data_dir) as one:
        site.run(one, "keys", "push")
        old = file.read_text()
        if is_committed:
            site.run(one, "keys", "revoke", "shop", "--yes")
        else:
            KeyFolder(file.parent).revoke("shop")
        wait(lambda: not may_call(read_authorized(Path(data_dir))), "the node has stored the revocation")
        write_atomically(file, old, 0o644)
        wait(lambda: not may_call(read_authorized(file.parent)), "the node has rewritten the file")
        assert not site.admits_shop(one)
    file.write_text(old)
    with site.node("n1", data_dir=data_dir) as one:
        assert not site.admits_shop(one)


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
