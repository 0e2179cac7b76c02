"""Everybody who does not belong, in one cluster: refused, told why, and written down."""

import asyncio
import json
import logging
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import fdn
import fdn.sync
from fdn.cli.root import run
from fdn.errors import Denied, Unreachable
from fdn.keys.key_files import AUTHORIZED
from tests.integration.node.keyed import HARD_TIMEOUT_S, Keys, until, watched

# Who: what the client hears, and what the node writes down.
REFUSALS = {
    "unknown": (Denied, "does not let our key in", "is not authorised"),
    "without a key": (Unreachable, "hung up", "it has no key"),
    "revoked": (Denied, "does not let our key in", "is not authorised"),
    "wrong server": (Unreachable, "hung up on every key", "it dialled with a key that is not ours"),
    "poses as n2": (Denied, "it may not speak for 'n2-", "it may not speak for 'n2-"),
    "without permission": (Denied, "'shop' may not call 'secret'", "'shop' may not call 'secret'"),
}


def test_an_unauthorized_peer_is_refused_and_recorded(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    caplog.set_level(logging.INFO, "fdn")
    keys, others = Keys(tmp_path / "keys"), Keys(tmp_path / "others")
    keys.make("former", "client")
    shutil.copy(keys.of("shop"), others.path / "known.key")  # of ours, beside the nodes of another cluster
    unknown = tmp_path / "unknown"
    shutil.copytree(others.path, unknown)
    shutil.copy(keys.path / AUTHORIZED, unknown)
    forged = keys.path / "forged.key"
    shutil.copy(keys.of("shop"), forged)
    forged.write_text(forged.read_text().replace("client shop", "client n2"))
    files = {
        "unknown": str(unknown / "shop.key"),
        "without a key": "",
        "revoked": keys.of("former"),
        "wrong server": str(others.path / "known.key"),
        "poses as n2": str(forged),
        "without permission": keys.of("shop"),
    }

    async def scenario() -> None:
        async with watched(keys.of("n1")) as one:
            async with fdn.Client(one.node.endpoint, key_file=keys.of("former"), timeout=HARD_TIMEOUT_S):
                keys.revoke("former")
                await until(lambda: "revoked client former" in caplog.text, "the node knows")
            for who, (kind, told, _) in REFUSALS.items():
                peer = fdn.Client(one.node.endpoint, key_file=files[who], timeout=HARD_TIMEOUT_S, reconnect=False)
                with pytest.raises(kind) as caught:
                    async with peer as client:
                        await client.call("secret")
                assert told in str(caught.value), who

    asyncio.run(scenario())
    audit = f"{keys.of('n1')}.log"
    assert run(["audit", "tail", audit, "--json"]) == 0
    written = [entry["why"] for entry in json.loads(capsys.readouterr().out)]
    here = [record.getMessage() for record in caplog.records if not record.name.startswith("fdn.client")]
    there = [record.getMessage() for record in caplog.records if record.name.startswith("fdn.client")]
    for who, (_, told, noted) in REFUSALS.items():
        assert any(noted in why for why in written), who
        assert any(noted in line for line in here), who
        assert any(told in line for line in there), who

    assert run(["audit", "verify", audit, "--json"]) == 0
    lines = Path(audit).read_text().splitlines(keepends=True)
    Path(audit).write_text("".join([lines[0], lines[1].replace('"n1"', '"n7"'), *lines[2:]]))
    capsys.readouterr()
    assert run(["audit", "verify", audit, "--json"]) == 9
    assert json.loads(capsys.readouterr().out)["damaged_line"] == 2


def test_a_revoked_client_and_a_node_without_a_key_hear_the_cause(tmp_path, caplog):
    keys = Keys(tmp_path / "keys")

    async def scenario():
        async with watched(keys.of("n1")) as one:
            async with fdn.Client(one.node.endpoint, key_file=keys.of("shop"), timeout=HARD_TIMEOUT_S):
                keys.revoke("shop")
                await until(lambda: "ended the session: the key is revoked" in caplog.text, "the client is told")
            with pytest.raises(Unreachable, match="wants a key"):
                await fdn.Node(join=[one.node.endpoint], join_timeout_s=3.0).start()

    asyncio.run(scenario())


def test_a_peer_without_keys_is_named_and_its_data_outlasts_turning_keys_on(tmp_path: Path) -> None:
    keys, own = Keys(tmp_path / "keys"), {"name": "n1", "bind": "tcp://127.0.0.1:0", "data_dir": str(tmp_path / "n1")}

    async def scenario() -> None:
        async with fdn.Node(**own) as plain:
            await plain.kv.put("colour", b"red", timeout=HARD_TIMEOUT_S)
            with pytest.raises(Denied, match=r"it runs without keys.*stop all nodes"):
                await fdn.Node(key_file=keys.of("n2"), bind="tcp://127.0.0.1:0", join=[plain.endpoint]).start()
            with pytest.raises(Unreachable, match="runs without keys"):
                await fdn.Client(plain.endpoint, key_file=keys.of("shop"), reconnect=False).connect()
        async with fdn.Node(**own, key_file=keys.of("n1")) as keyed:
            assert (await keyed.kv.get("colour", timeout=HARD_TIMEOUT_S)).value == b"red"

    asyncio.run(scenario())


def test_a_stalled_node_is_not_blamed_on_a_firewall(capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario() -> None:
        async with fdn.Node(bind="tcp://127.0.0.1:0") as node:
            with fdn.sync.Client(node.endpoint, timeout=2) as client, pytest.raises(fdn.Error) as caught:
                client.call("anything")  # blocks the loop that should answer
            with socket.create_server(("127.0.0.1", 0)) as stopped:  # accepts, like a stopped process
                assert run(["members", "--join", f"127.0.0.1:{stopped.getsockname()[1]}", "--timeout", "2s"]) == 3
        assert "its process is stopped" in capsys.readouterr().err
        assert "event loop" in caught.value.hint
        assert "firewall" not in str(caught.value)

    asyncio.run(scenario())


def test_members_prints_no_denial_of_the_optional_problems(tmp_path: Path) -> None:
    keys = Keys(tmp_path / "keys")

    async def scenario() -> subprocess.CompletedProcess[str]:
        async with watched(keys.of("n1")) as one:
            command = [sys.executable, "-m", "fdn", "members", "--join", one.node.endpoint, "--timeout", "60"]
            environment = os.environ | {"FDN_KEY_FILE": keys.of("shop")}
            return await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)

    done = asyncio.run(scenario())
    assert ("alive" in done.stdout, done.stderr) == (True, "")
