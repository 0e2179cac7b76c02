"""`fdn backup` and `fdn restore` as processes, with pipes, a passphrase and real nodes."""

import json
import subprocess
import sys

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
