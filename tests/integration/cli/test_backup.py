"""`fdn backup` and `fdn restore` as processes, with pipes, a passphrase and real nodes."""

import json
import shutil
import subprocess
import sys

import pytest

import fdn.sync
from fdn.cli.root import run
from fdn.keys.audit import entries
from fdn.testing import ProcessCluster


def typed(cluster, *arguments, given=b""):
    target = {"FDN_JOIN": cluster.nodes[0].endpoint, "FDN_CLUSTER": cluster.name, "FDN_BACKUP_PASSPHRASE": "secret"}
    return subprocess.run(
        [sys.executable, "-m", "fdn.cli", *arguments],
        cwd=cluster.folder,
        env=cluster.environment | target,
        input=given,
        capture_output=True,
        timeout=120,
        check=False,
    )


@pytest.mark.long
def test_an_encrypted_backup_goes_through_pipes_and_a_cut_one_changes_nothing():
    with ProcessCluster() as cluster:
        (node,) = cluster.start(1)
        with node.client() as client:
            client.kv.put("color", "red")
            backup = typed(cluster, "backup", "-")
            assert backup.returncode == 0, backup.stderr
            client.kv.put("color", "blue")
            cut = typed(cluster, "restore", "-", "--replace", "--yes", given=backup.stdout[:-1])
            assert (cut.returncode, b"cut short" in cut.stderr, client.kv.get("color").value) == (1, True, b"blue")
            done = typed(cluster, "restore", "-", "--replace", "--yes", "--json", given=backup.stdout)
            assert [it["name"] for it in json.loads(done.stdout)["items"]] == ["kv"]
            assert client.kv.get("color").value == b"red"


def test_backups_need_their_permissions_are_audited_and_bring_the_rules_back(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for line in ("keys init", "keys issue n1", "keys issue ops --client", "acl set allow ops admin backup.create"):
        assert run(line.split()) == 0
    n1, ops = (str(next(tmp_path.rglob(f"{name}.key"))) for name in ("n1", "ops"))

    def status(node, key_file, line):
        monkeypatch.setenv("FDN_KEY_FILE", key_file)
        return run([*line.split(), "--join", node.endpoint])

    with fdn.sync.Node(key_file=n1, audit_file="audit", data_dir=":temp:", bind="tcp://127.0.0.1:0") as node:
        node.kv.put("color", "red")
        assert [status(node, ops, line) for line in ("backup a.fdn", "restore a.fdn --replace --yes")] == [0, 7]
    allowed = [it["why"] for it in entries(tmp_path / "audit") if it["what"] == "request allowed"]
    assert allowed == ["fdn.backup.begin: admin backup.create"]
    authorized = next(tmp_path.rglob("authorized"))
    authorized.write_text("".join(it for it in authorized.read_text().splitlines(True) if "ops" not in it))
    with fdn.sync.Node(key_file=n1, data_dir=":temp:", bind="tcp://127.0.0.1:0") as node:
        assert status(node, n1, "restore a.fdn") == 0
        assert node.kv.get("color").value == b"red"
        assert status(node, ops, "backup b.fdn") == 7
        assert status(node, n1, "restore a.fdn --only permissions") == 0
        assert status(node, ops, "backup b.fdn") == 0


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("passphrase", ["", "secret"])
def test_a_backup_replaces_only_a_state_from_which_its_cluster_descends(tmp_path, monkeypatch, passphrase):
    monkeypatch.chdir(tmp_path)
    if passphrase:
        monkeypatch.setenv("FDN_BACKUP_PASSPHRASE", passphrase)

    def statuses(node, *lines):
        return [run([*line.split(), "--join", node.endpoint]) for line in lines]

    def refuses(node, file):
        before = {it: it.read_bytes() for it in tmp_path.glob("*.fdn*")}
        return statuses(node, f"backup {file}") == [8] and before == {
            it: it.read_bytes() for it in tmp_path.glob("*.fdn*")
        }

    with fdn.sync.Node(data_dir="lost", bind="tcp://127.0.0.1:0") as node:
        node.kv.put("color", "red")
        assert statuses(node, *(f"backup {day}.fdn" for day in ("sun", "sun", "mon", "tue", "wed"))) == [0] * 5
    with fdn.sync.Node(data_dir="second", bind="tcp://127.0.0.1:0") as node:
        assert refuses(node, "tue.fdn")
        assert statuses(node, "restore tue.fdn --only kv/color") == [0]
        assert refuses(node, "tue.fdn")
        lines = ("restore tue.fdn --replace --yes", "restore tue.fdn --only kv --replace --yes", "backup tue.fdn")
        assert statuses(node, *lines, "backup mon.fdn") == [0] * 4
        assert refuses(node, "wed.fdn")
    with fdn.sync.Node(data_dir="third", bind="tcp://127.0.0.1:0") as node:
        assert statuses(node, "restore mon.fdn", "backup sun.fdn", "backup wed.fdn --force") == [0] * 3
        assert statuses(node, "restore sun.fdn --replace --yes", "backup wed.fdn") == [0] * 2
        monkeypatch.setenv("FDN_BACKUP_PASSPHRASE", "another")
        assert refuses(node, "wed.fdn") is bool(passphrase)


def test_an_older_copy_of_a_data_directory_does_not_replace_a_later_backup(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with fdn.sync.Node(data_dir="data", bind="tcp://127.0.0.1:0") as node:
        node.kv.put("color", "red")
    shutil.copytree("data", "copy")
    for data_dir, writes, status in (("data", 50, 0), ("copy", 0, 8), ("copy", 60, 8), ("data", 0, 0)):
        with fdn.sync.Node(data_dir=data_dir, bind="tcp://127.0.0.1:0") as node:
            for number in range(writes):
                node.kv.put("count", str(number))
            assert run(["backup", "a.fdn", "--join", node.endpoint]) == status
