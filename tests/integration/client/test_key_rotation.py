"""The guide's rotation locks out neither the operator nor a connected client."""

import shutil

import fdn.sync
from fdn.cli.root import run
from fdn.keys.key_files import read_key
from fdn.testing import eventually


def test_the_operator_pushes_with_the_former_key_and_clients_learn_the_node_keys(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for line in ("init", "issue n1", "issue ops", "issue web --client"):
        assert run(["keys", *line.split()]) == 0
    for machine in ("n1", "early", "late"):
        shutil.copytree("keys", machine)
    old = read_key("keys/ops.key").entry.key
    with (
        fdn.sync.Node(key_file="n1/n1.key") as node,
        fdn.sync.Client(node.endpoint, key_file="early/web.key", timeout=60) as early,
    ):
        early.members()
        monkeypatch.setenv("FDN_KEY_FILE", "keys/ops.key")
        push = f"push --join {node.endpoint} --timeout 60s"
        for line in ("rotate ops", "rotate ops", push, f"revoke {old.hex()} --yes", push):
            assert run(["keys", *line.split()]) == 0
        assert not (tmp_path / "keys/ops.former").exists()
        new = read_key("keys/ops.key").entry.key
        with fdn.sync.Client(node.endpoint, key_file="late/web.key", timeout=60) as late:
            late.members()
            eventually("both learn", lambda: all({old, new} & {*it._keys.nodes()} == {new} for it in (early, late)))
