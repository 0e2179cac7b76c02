"""`fdn doctor --all` and `--bundle`, against running nodes."""

import asyncio
import base64
import json
import logging
import time
import zipfile
from pathlib import Path

import pytest
from msgspec.structs import replace

import fdn
from fdn.cli.root import run
from fdn.keys.rules import Rule
from fdn.services.doctor.commands.node_checks import evaluate_checkup
from fdn.services.doctor.requests import ClusterCheckup, KeyCheckup, NodeCheckup
from fdn.settings import ConsensusSettings
from fdn.testing import until
from tests.integration.node.keyed import Keys

READINGS = {"process_max_fds": 65536, "process_open_fds": 50, "disk_size_bytes": 100, "disk_free_bytes": 50}
FINE = NodeCheckup(
    {"fdn": "0.2.0", "Python": "3.12.1", "SQLite": "3.40.0"}, READINGS, {}, "voter", 0o700, KeyCheckup(3, "a")
)


class Vault(fdn.Config):
    phrase: fdn.Secret = fdn.Secret("")
    plain: str = ""


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"versions": FINE.versions | {"Python": "3.12.9"}, "settings": {"calls.timeout_s": 9}}, []),
        ({"versions": FINE.versions | {"Python": "3.13.0"}}, [("versions", "warn", "Python 3.12 on a, b; 3.13 on c")]),
        (
            {"readings": READINGS | {"process_max_fds": 1024}},
            [("limits", "warn", "the limit on descriptors is 1024 on c")],
        ),
        (
            {"readings": READINGS | {"disk_free_bytes": 1}},
            [("disks", "fail", "in use of the disk of data_dir: 99% on c")],
        ),
        ({"data_mode": None}, [("disks", "warn", "voters without a data_dir: c")]),
        (
            {"keys": KeyCheckup(2, "b")},
            [("keys", "warn", "the authorised sets differ: revision 3 (a) on a, b; revision 2 (b) on c")],
        ),
        (
            {"keys": KeyCheckup(3, "a", "1970-01-09T00:00:00Z")},
            [("keys", "warn", "authorisations end within two weeks: 1970-01-09T00:00:00Z on c")],
        ),
        ({"role": "stateless", "data_mode": None, "settings": {"consensus.voters_target": 3}}, []),
    ],
)
def test_each_fault_names_its_node(change, expected):
    checks = evaluate_checkup(ClusterCheckup({"a": FINE, "b": FINE, "c": replace(FINE, **change)}, {}, {}), 0.0)
    assert [(it.name.removeprefix("all: "), it.verdict, it.detail) for it in checks if it.hint] == expected


@pytest.mark.long
def test_all_ends_with_what_to_do(capsys):
    async def scenario():
        odd = {"wall": lambda: time.time() - 3600, "consensus": ConsensusSettings(voters_target=3)}
        async with (
            fdn.Node(name="n1", **odd) as first,
            fdn.Node(name="n2", join=[first.endpoint]),
            fdn.Node(name="n3", join=[first.endpoint]),
        ):
            await until(lambda: sum(it.reachable for it in first.members()) == 3)
            await asyncio.to_thread(run, ["doctor", "--all", "--join", first.endpoint, "--timeout", "40s"])

    asyncio.run(scenario())
    table, steps = capsys.readouterr().out.split("What to do")
    assert "3 node(s) were examined" in table
    assert "consensus.voters_target is 3 on n1; the default on n2, n3" in table
    assert "clocks: synchronise the clock of n1, with" in steps


def test_a_bundle_holds_no_planted_secret(tmp_path, monkeypatch, capsys):
    keys, bundle = Keys(tmp_path / "keys"), tmp_path / "report.zip"
    keys.set_rule(Rule("allow", "shop", "admin", ">"))
    monkeypatch.setenv("SHOP_DSN", "planted-variable")
    app = fdn.App()

    @app.service("shop", labels={"dsn": "planted-label"})
    async def fail(text: str) -> None:
        logging.getLogger("shop").error("connecting with %s", "planted-log")
        raise ValueError(f"planted-exception {text}")

    async def scenario():
        parts = {"alerts": {"command": "true planted-command"}}
        settings = {"key_file": keys.of("n1"), "data_dir": str(tmp_path / "n1"), "tags": ["dsn=planted-tag"]}
        async with fdn.Node(app, parts=parts, **settings) as node:
            monkeypatch.setenv("FDN_KEY_FILE", keys.of("shop"))
            target = ["--join", node.endpoint, "--timeout", "40s"]
            node.config(Vault)
            await node.kv.put("planted-key", "planted-value", timeout=30)
            values = ["vault.phrase=planted-secret", "vault.plain=planted-plain", "--why", "planted-reason"]
            assert await asyncio.to_thread(run, ["config", "set", *values, *target]) == 0
            for _ in range(4):
                with pytest.raises(fdn.RemoteError):
                    await node.call("shop", "planted-payload")
            logging.getLogger("fdn.links").warning("%s failed %d times: %s", "n1", 7, "planted-argument")
            await asyncio.to_thread(run, ["doctor", "--bundle", str(bundle), *target])

    asyncio.run(scenario())
    with zipfile.ZipFile(bundle) as archive:
        files = {name: archive.read(name).decode() for name in archive.namelist()}
    text = "".join(files.values())
    secrets = [word for name in ("n1", "shop") for word in Path(keys.of(name)).read_text().split() if len(word) > 30]
    assert secrets
    for secret in ("planted", base64.b64encode(b'"planted-secret"').decode(), *secrets):
        assert secret not in text
    assert not [name for name, content in files.items() if content.startswith('{\n "error"')]
    node = json.loads(files["nodes.json"])["nodes"]["n1"]
    assert "n1 failed 7 times: ***" in [line["message"] for line in node["history"]["logs"]]
    assert (node["settings"]["alerts.command"], node["role"]) == ("***", "leader")
    assert bundle.stat().st_mode & 0o077 == 0
