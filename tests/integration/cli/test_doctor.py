"""What `fdn doctor` finds when it asks a node that runs."""

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import pytest

import fdn
from fdn.cli.root import run
from fdn.keys.key_files import read_authorized, write_authorized
from tests.integration.node.keyed import Keys


async def doctor(capsys: pytest.CaptureFixture[str], name: str, endpoint: str) -> Any:
    """What it says of one thing."""
    await asyncio.to_thread(run, ["doctor", "--join", endpoint, "--timeout", "40s", "--json"])
    (found,) = [check for check in json.loads(capsys.readouterr().out) if check["name"] == name]
    return found


def test_clocks_that_differ(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    async def scenario() -> None:
        async with fdn.Node(name="n1", wall=lambda: time.time() + 3600) as node:
            found = await doctor(capsys, "clock of the cluster", node.endpoint)
            assert found["verdict"] == "warn"
            assert "s ahead of this machine" in found["detail"]
            assert "chrony" in found["hint"]

    asyncio.run(scenario())


@pytest.mark.long
def test_keys_here_and_none_there(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = Keys(tmp_path / "keys")

    async def scenario() -> None:
        async with fdn.Node(key_file=keys.of("n1")) as node:
            found = await doctor(capsys, "keys of the cluster", node.endpoint)
            assert (found["verdict"], found["hint"]) == ("fail", "name its key in key_file")
        monkeypatch.setenv("FDN_KEY_FILE", keys.of("n2"))
        async with fdn.Node(name="n1") as node:
            found = await doctor(capsys, "keys of the cluster", node.endpoint)
            assert (found["verdict"], found["hint"]) == ("fail", "give every node a key, or none")

    asyncio.run(scenario())


@pytest.mark.long
def test_a_set_that_is_not_that_of_the_cluster(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = Keys(tmp_path / "keys")
    ours = tmp_path / "ours"
    ours.mkdir(mode=0o700)
    (ours / "n2.key").touch(0o600)
    (ours / "n2.key").write_text(Path(keys.of("n2")).read_text())
    write_authorized(ours, read_authorized(keys.path))
    keys.revoke("shop")
    monkeypatch.setenv("FDN_KEY_FILE", str(ours / "n2.key"))

    async def scenario() -> None:
        async with fdn.Node(key_file=keys.of("n1")) as node:
            found = await doctor(capsys, "set of the cluster", node.endpoint)
            assert found["verdict"] == "warn"
            assert "fdn keys push" in found["hint"]
            write_authorized(ours, keys.authorized())
            assert (await doctor(capsys, "set of the cluster", node.endpoint))["verdict"] == "ok"

    asyncio.run(scenario())
