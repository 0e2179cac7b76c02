"""Runs what the documents show: each document in a folder, on ports and with a home of its own."""

import os
import re
import shlex
import subprocess
import sys
import threading
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import pytest

from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from tests.docs.snippets import ROOT
from tests.docs.strictness import Strictness

PORTS = 32  # the documents count from 7400


class Stage:
    """A folder, a group of free ports, and the processes that were started there under `strict`.

    With `installed`, the `bin` folder of another environment, commands run from there and do not see the checkout.
    """

    def __init__(self, folder: Path, base_port: int, installed: Path | None = None) -> None:
        self._installed = installed
        self.folder = folder
        self.base_port = base_port
        self._running: list[subprocess.Popen[str]] = []
        self._drains: list[threading.Thread] = []
        kept = {name: value for name, value in os.environ.items() if not name.startswith(("FDN_", "PYTHON"))}
        self._env = kept | {
            "PYTHONPATH": str(folder) if installed else f"{ROOT}:{folder}",
            "PYTHONUNBUFFERED": "1",
            "PYTEST_PLUGINS": "fdn.testing.plugin",  # as it is where fdn is installed
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # a reader lacks the suite's plugins, which are slow to import
            "XDG_CONFIG_HOME": str(folder / "config"),
        }
        self._strictness = Strictness(folder)
        self._env = self._strictness.added_to(self._env)

    def here(self, text: str) -> str:
        """Text from a document, on the ports of this stage."""
        return re.sub(r"\b74(\d\d)\b", lambda match: str(self.base_port + int(match[1])), text)

    def write(self, name: str, text: str) -> Path:
        path = self.folder / name
        path.write_text(self.here(text), encoding="utf-8")
        return path

    def append(self, name: str, text: str) -> None:
        with (self.folder / name).open("a", encoding="utf-8") as file:
            file.write(f"\n\n{self.here(text)}")

    def run(self, command: str) -> str:
        """Return a command's output. It must end with 0, or fail if it ends with `|| true`."""
        done = subprocess.run(
            self._command(command.removesuffix(" || true")),
            cwd=self.folder,
            env=self._environment(command),
            capture_output=True,
            text=True,
            timeout=200,  # it ends a hang; 13 s of processor time take 50 s beside other tests
            check=False,
        )
        is_expected = bool(done.returncode) == command.endswith(" || true")
        assert is_expected, f"{command}: exit status {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def popen(self, command: str) -> subprocess.Popen[str]:
        """Start a command; it is ended with the stage."""
        process = launch(
            self._command(command),
            cwd=self.folder,
            env=self._environment(command),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self._running.append(process)
        return process

    def start(self, command: str) -> subprocess.Popen[str]:
        """Start a node, and return when it says that it runs."""
        process = self.popen(command)
        assert process.stderr is not None
        said: list[str] = []
        for line in process.stderr:
            said.append(line)
            if " runs at " in line:
                # Nobody reads on, and a full pipe would stop the process.
                drain = threading.Thread(target=_drain, args=(process.stderr,), daemon=True)
                drain.start()
                self._drains.append(drain)
                return process
        pytest.fail(f"{command}: ended with {process.wait()} and said\n{''.join(said)}")

    def end(self) -> None:
        """Kill what runs, and close its pipes. Fail if any process has logged a warning of fdn."""
        for process in self._running:
            process.kill()
            process.wait()
        for drain in self._drains:
            drain.join()
        for process in self._running:
            for stream in (process.stdout, process.stderr):
                if stream is not None:
                    stream.close()
        self._strictness.assert_no_warning()

    def _environment(self, command: str) -> dict[str, str]:
        """A command's default address moves with the ports. Nodes and programs get only what their page gives them."""
        if command.startswith("fdn keys") and not self._running:  # FDN_JOIN would name a cluster for the change
            return self._env
        settings = self.folder / "fdn.toml"
        has_join = settings.exists() and "join" in tomllib.loads(settings.read_text(encoding="utf-8"))
        has_default = re.match(r"fdn (?!run|node run)", command) and not has_join
        return self._env | {"FDN_JOIN": f"127.0.0.1:{self.base_port}"} if has_default else self._env

    def _command(self, command: str) -> list[str]:
        program, *arguments = shlex.split(self.here(command), comments=True)
        if self._installed:
            return [str(self._installed / program), *arguments]
        known = {
            "python": [sys.executable],
            "fdn": [sys.executable, "-m", "fdn.cli"],
            "curl": ["curl", "--noproxy", "*"],
            "sh": ["sh"],
        }
        return known[program] + arguments


def _drain(stream: IO[str]) -> None:
    for _ in stream:
        pass


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    made = Stage(tmp_path, free_port(PORTS))
    yield made
    made.end()
