"""Three nodes on the folders of a record: n1, n2 and n3, each with its settings, key, data and audit log."""

import contextlib
import hashlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
FDN = str(Path(sys.executable).with_name("fdn"))
NAMES = ("n1", "n2", "n3")


def free_ports() -> list[int]:
    """Three groups of four ports that nobody listens on."""
    found: list[int] = []
    for base in range(23500, 23980, 4):
        with contextlib.ExitStack() as stack:
            try:
                for port in range(base, base + 4):
                    one = stack.enter_context(socket.socket())
                    one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    one.bind(("127.0.0.1", port))
            except OSError:
                continue
        found.append(base)
        if len(found) == len(NAMES):
            return found
    raise RuntimeError("no free ports")


class Record:
    """A cluster on `folder`; kills what it has started."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ports = dict(zip(NAMES, free_ports(), strict=True))
        base = {k: v for k, v in os.environ.items() if not k.startswith("FDN_") and k != "PYTHONPATH"}
        self.environment = base | {
            "PYTHONPATH": str(HERE), "HOME": str(folder),
            "XDG_STATE_HOME": str(folder / "xdg"), "XDG_CONFIG_HOME": str(folder / "xdg"), "XDG_DATA_HOME": str(folder / "xdg"),
        }  # fmt: skip
        self.processes: dict[str, subprocess.Popen[str]] = {}

    def start(self, *names: str) -> None:
        for name in names or NAMES:
            own = {
                "FDN_BIND": f"tcp://127.0.0.1:{self.ports[name]}",
                "FDN_JOIN": ",".join(f"127.0.0.1:{port}" for port in self.ports.values()),
            }
            with open(self.folder / name / "node.log", "a") as log:
                self.processes[name] = subprocess.Popen(
                    [FDN, "node", "run", "--config", "fdn.toml", "stored_app:app"],
                    cwd=self.folder / name, env=self.environment | own, stdout=subprocess.PIPE, stderr=log, text=True,
                )  # fmt: skip
        for name in names or NAMES:
            line = self.processes[name].stdout.readline()  # type: ignore[union-attr]
            if "ready" not in line:
                raise RuntimeError(
                    f"{name} did not start: {line!r} {(self.folder / name / 'node.log').read_text()[-1500:]}"
                )

    def end(self, number: int) -> list[int]:
        for process in self.processes.values():
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(number)
        codes = [process.wait(40) for process in self.processes.values()]
        for process in self.processes.values():
            process.stdout.close()  # type: ignore[union-attr]
        self.processes = {}
        return codes

    def command(self, *arguments: str, key: str = "n1/keys/n1.key", code: int = 0, given: str | None = None) -> str:
        done = subprocess.run(
            [FDN, *arguments], cwd=self.folder, env=self.environment | {
                "FDN_KEY_FILE": str(self.folder / key), "FDN_CLUSTER": "released", "FDN_JOIN": f"127.0.0.1:{self.ports['n1']}"},
            capture_output=True, text=True, timeout=40, input=given,
        )  # fmt: skip
        if done.returncode != code:
            raise RuntimeError(
                f"fdn {' '.join(arguments)}: {done.returncode} instead of {code}: {done.stderr}{done.stdout}"
            )
        return done.stdout

    def ask(self, method: str, node: str = "n1", timeout: float = 15) -> dict:
        """Call the record's own service on one node, with a client."""
        import fdn
        import fdn.sync

        until = time.monotonic() + timeout
        key = str(self.folder / "ops/ops.key")
        with fdn.sync.Client(f"tcp://127.0.0.1:{self.ports[node]}", cluster="released", key_file=key) as client:
            while True:
                try:
                    return client.call(f"stored.{method}@{node}", timeout=timeout)
                except (fdn.NotFound, fdn.Unreachable, fdn.NoQuorum):  # it has only just started
                    if time.monotonic() > until:
                        raise
                    time.sleep(0.2)


def plain(value: object) -> object:
    """For JSON: bytes as text where that is possible, or as what tells them from others."""
    if isinstance(value, bytes):
        return (
            f"{len(value)} bytes, sha256 {hashlib.sha256(value).hexdigest()}"
            if len(value) > 64
            else f"hex {value.hex()}"
        )
    if isinstance(value, dict):
        return {str(key): plain(one) for key, one in value.items()}
    return [plain(one) for one in value] if isinstance(value, list | tuple) else value


def run(*arguments: str, environment: dict[str, str] | None = None) -> str:
    """An fdn command that talks to nobody."""
    clean = {k: v for k, v in os.environ.items() if not k.startswith("FDN_")}
    done = subprocess.run(
        [FDN, *arguments], capture_output=True, text=True, env=clean | (environment or {}), timeout=40, cwd="/"
    )
    if done.returncode:
        raise RuntimeError(f"fdn {' '.join(arguments)}: {done.returncode}: {done.stderr}")
    return done.stdout


def shown(file: Path) -> dict[str, object]:
    """What the settings of a file are, by key."""
    return {
        row["key"]: row["value"]
        for row in json.loads(run("config", "show", "--config", str(file), "--json"))
        if "toml" in row["origin"]
    }


def copy(source: Path, target: Path) -> Path:
    shutil.copytree(source, target)
    for key in target.rglob("*.key"):
        key.chmod(0o600)  # as the docs ask; an archive may have lost it
    for authorised in target.rglob("authorized"):
        authorised.chmod(0o644)
    return target


def kill(record: Record) -> None:
    with contextlib.suppress(Exception):
        record.end(signal.SIGKILL)
