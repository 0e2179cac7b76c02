"""Three nodes on the folders of a record: n1, n2 and n3, each with its settings, key, data and audit log."""

import contextlib
import datetime
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
NAMES = ("n1", "n2", "n3")
PORTS = range(26200, 26400, 4)


def fdn_command(shift_s: float = 0) -> list[str]:
    """The fdn command of this interpreter; with `shift_s`, in a process whose wall clock is moved by that much."""
    if not shift_s:
        return [sys.executable, "-m", "fdn"]
    shifted = f"import runpy, time; real = time.time; time.time = lambda: real() + {shift_s}"
    return [sys.executable, "-c", f"{shifted}; runpy.run_module('fdn', run_name='__main__')"]


def free_ports(count: int) -> list[int]:
    """Groups of four ports that nobody listens on."""
    found: list[int] = []
    for base in PORTS:
        with contextlib.ExitStack() as stack:
            try:
                for port in range(base, base + 4):
                    one = stack.enter_context(socket.socket())
                    one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    one.bind(("127.0.0.1", port))
            except OSError:
                continue
        found.append(base)
        if len(found) == count:
            return found
    raise RuntimeError("no free ports")


def environment(home: Path) -> dict[str, str]:
    """An environment without settings, whose home is a scratch folder."""
    kept = {k: v for k, v in os.environ.items() if not k.startswith("FDN_") and k != "PYTHONPATH"}
    folders = {f"XDG_{kind}_HOME": str(home / "xdg") for kind in ("STATE", "CONFIG", "DATA")}
    return kept | folders | {"PYTHONPATH": str(HERE), "HOME": str(home), "USER": "operator"}


def run(folder: Path, *arguments: str, code: int = 0, given: str = "", **settings: str) -> str:
    """What an fdn command prints."""
    done = subprocess.run(
        [*fdn_command(), *arguments],
        cwd=folder,
        env=environment(folder) | settings,
        capture_output=True,
        text=True,
        timeout=180,
        input=given,
    )
    if done.returncode != code:
        raise RuntimeError(
            f"fdn {' '.join(arguments)}: {done.returncode} instead of {code}: {done.stderr}{done.stdout}"
        )
    return done.stdout


def wait_for(what: str, look: Callable[[], Any], timeout: float = 90) -> Any:
    """The first true result of `look`."""
    until = time.monotonic() + timeout
    while not (found := look()):
        if time.monotonic() > until:
            raise TimeoutError(f"waited {timeout} s for {what}")
        time.sleep(0.1)
    return found


class Record:
    """A cluster on `folder`; kills what it has started."""

    def __init__(self, folder: Path, shift_s: float = 0, names: tuple[str, ...] = NAMES, *, later: bool = True) -> None:
        self.folder, self.shift_s, self.later = folder, shift_s, later
        self.ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.processes: dict[str, subprocess.Popen[str]] = {}

    def __enter__(self) -> "Record":
        return self

    def __exit__(self, *_: object) -> None:
        self.end(signal.SIGKILL)

    def start(self, *names: str, app: bool = True) -> None:
        for name in names:
            own = {
                "FDN_BIND": f"tcp://127.0.0.1:{self.ports[name]}",
                "FDN_JOIN": ",".join(f"127.0.0.1:{port}" for port in self.ports.values()),
                "STORED_LATER": "1" if self.later else "",
            }
            with open(self.folder / name / "node.log", "a") as log:
                self.processes[name] = subprocess.Popen(
                    [*fdn_command(self.shift_s), "node", "run", "--config", "fdn.toml", *["stored_app:app"] * app],
                    cwd=self.folder / name,
                    env=environment(self.folder) | own,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    text=True,
                )
        for name in names:
            line = self.processes[name].stdout.readline()  # type: ignore[union-attr]
            if "ready" not in line:
                log_end = (self.folder / name / "node.log").read_text()[-1500:]
                raise RuntimeError(f"{name} did not start: {line!r} {log_end}")

    def end(self, number: int) -> list[int]:
        for process in self.processes.values():
            process.send_signal(number)
        codes = [process.wait(90) for process in self.processes.values()]
        for process in self.processes.values():
            process.stdout.close()  # type: ignore[union-attr]
        self.processes = {}
        return codes

    def client(self, node: str = "n1", key: str = "ops") -> Any:
        import fdn.sync

        key_file = str(self.folder / key / f"{key}.key")
        return fdn.sync.Client(f"tcp://127.0.0.1:{self.ports[node]}", cluster="released", key_file=key_file, timeout=90)

    def ask(self, method: str, node: str = "n1", payload: Any = None) -> Any:
        """Call the record's own service on one node."""
        with self.client(node) as client:
            return client.call(f"stored.{method}@{node}", payload)

    def command(self, *arguments: str, code: int = 0, **settings: str) -> str:
        """Run an fdn command with the operator's key."""
        at = {"FDN_JOIN": f"127.0.0.1:{self.ports['n1']}", "FDN_CLUSTER": "released", "FDN_KEY_FILE": "ops/ops.key"}
        return run(self.folder, *arguments, code=code, **at, **settings)

    def wait_for_voters(self) -> None:
        import fdn

        def formed() -> bool:
            time.sleep(0.5)
            with contextlib.suppress(fdn.Error):
                return sum(row["role"] in ("leader", "voter") for row in self.request("fdn.raft.peers")) == len(
                    self.ports
                )
            return False

        wait_for("the voters", formed, 180)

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
    if isinstance(value, datetime.datetime):
        return value.isoformat()
    if isinstance(value, dict):
        return {str(key): plain(one) for key, one in value.items()}
    return [plain(one) for one in value] if isinstance(value, list | tuple) else value


def shown(file: Path) -> dict[str, object]:
    """The settings that a file makes, by key."""
    rows = json.loads(run(file.parent, "config", "show", "--config", file.name, "--json"))
    return {row["key"]: row["value"] for row in rows if "toml" in row["origin"]}
