"""The record of 2b81f31b on three nodes. `tests/released/cluster.py` starts and ends the processes."""

import hashlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import fdn.sync
from tests.released import cluster
from tests.released.cluster import FDN, NAMES, free_ports

__all__ = ("HERE", "NAMES", "Record", "environment", "free_ports", "plain", "run", "shown", "wait_for")

HERE = Path(__file__).resolve().parent


def environment(home: Path) -> dict[str, str]:
    """An environment without settings, whose home is a scratch folder."""
    kept = {k: v for k, v in os.environ.items() if not k.startswith("FDN_") and k != "PYTHONPATH"}
    folders = {f"XDG_{kind}_HOME": str(home / "xdg") for kind in ("STATE", "CONFIG", "DATA")}
    return kept | folders | {"PYTHONPATH": str(HERE), "HOME": str(home), "USER": "operator"}


def run(folder: Path, *arguments: str, code: int = 0, given: str = "", **settings: str) -> str:
    """What an fdn command prints."""
    done = subprocess.run(
        [FDN, *arguments],
        cwd=folder,
        env=environment(folder) | settings,
        capture_output=True,
        text=True,
        timeout=60,
        input=given,
    )
    if done.returncode != code:
        raise RuntimeError(
            f"fdn {' '.join(arguments)}: {done.returncode} instead of {code}: {done.stderr}{done.stdout}"
        )
    return done.stdout


def wait_for(what: str, look: Callable[[], Any], timeout: float = 30) -> Any:
    """The first true result of `look`."""
    until = time.monotonic() + timeout
    while not (found := look()):
        if time.monotonic() > until:
            raise TimeoutError(f"waited {timeout} s for {what}")
        time.sleep(0.1)
    return found


class Record(cluster.Record):
    """A cluster on `folder` that runs this folder's `stored_app`. It kills what it has started."""

    def __init__(self, folder: Path, shift_s: float = 0) -> None:
        super().__init__(folder)
        if shift_s:  # of the nodes' wall clock
            shifted = f"import runpy, time; real = time.time; time.time = lambda: real() + {shift_s}"
            self.program = [sys.executable, "-c", f"{shifted}; runpy.run_module('fdn.cli', run_name='__main__')"]
        self.environment = environment(folder)

    def __enter__(self) -> "Record":
        return self

    def __exit__(self, *_: object) -> None:
        cluster.kill(self)

    def client(self, node: str = "n1", key: str = "ops") -> Any:
        key_file = str(self.folder / key / f"{key}.key")
        return fdn.sync.Client(f"tcp://127.0.0.1:{self.ports[node]}", cluster="released", key_file=key_file, timeout=30)

    def ask(self, method: str, node: str = "n1", payload: Any = None) -> Any:
        """Call the record's own service on one node."""
        with self.client(node) as client:
            return client.call(f"stored.{method}@{node}", payload)

    def request(self, name: str, payload: Any = None, node: str = "n1") -> Any:
        """Send a system request with the operator's key."""
        with self.client(node) as client:
            return client.call(name, payload or {}, channel="coordination")


def plain(value: object) -> Any:
    """For JSON: long texts and bytes become what tells them from others."""
    if isinstance(value, bytes | str) and len(value) > 400:
        content = value if isinstance(value, bytes) else value.encode()
        return f"{type(value).__name__} of {len(value)}, sha256 {hashlib.sha256(content).hexdigest()}"
    if isinstance(value, bytes):
        return f"hex {value.hex()}"
    if isinstance(value, dict):
        return {str(key): plain(one) for key, one in value.items()}
    return [plain(one) for one in value] if isinstance(value, list | tuple) else value


def shown(file: Path) -> dict[str, object]:
    """The settings that a file makes, by key."""
    rows = json.loads(run(file.parent, "config", "show", "--config", file.name, "--json"))
    return {row["key"]: row["value"] for row in rows if "toml" in row["origin"]}
