"""Everybody who does not belong, in one cluster: refused, told why, and written down."""

import asyncio
import json
import logging
import shutil
from pathlib import Path

import pytest

import fdn
from fdn.cli.root import run
from fdn.errors import Denied, Unreachable
from fdn.keys.files import AUTHORIZED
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


def test_whoever_does_not_belong_is_refused_and_written_down(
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
