"""Runs an example as its page says, in a copy of `docs/examples/` on free ports."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from tests.docs.conftest import PORTS
from tests.docs.snippets import ROOT, blocks, commands
from tests.docs.strictness import Strictness
from tests.docs.transcript import Transcript

__all__ = ("EXAMPLES", "Example", "sell_through_a_kill", "source_files")

EXAMPLES = ROOT / "docs/examples"

_IGNORING_CTRL_C = ("sh", "-c", 'trap "" INT; exec "$@"', "sh")  # as a script starts a command with `&`
_STARTED = re.compile(r"^ *(\S+) \| started as process (\d+)$", re.MULTILINE)


def source_files(folder: Path) -> list[Path]:
    return [file for file in folder.iterdir() if file.is_file() and file.suffix not in (".md", ".png")]


class Example:
    """A running example. The end of its `with` block presses Ctrl-C, and requires a clean stop.

    With `python`, the interpreter of another environment, the example does not see the checkout's packages.
    """

    def __init__(self, name: str, folder: Path, *options: str, python: Path | None = None, **variables: str) -> None:
        base_port = free_port(PORTS)
        self.url = f"http://127.0.0.1:{base_port + 20}"
        self.folder = folder / "docs/examples" / name
        self.folder.mkdir(parents=True)
        for file in (EXAMPLES / "run.py", *source_files(EXAMPLES / name)):
            text = re.sub(r"\b74(\d\d)\b", lambda found: str(base_port + int(found[1])), file.read_text("utf-8"))
            (folder / file.relative_to(ROOT)).write_text(text, "utf-8")
        (folder / "tools/clients").mkdir(parents=True)
        (folder / "tools/clients/c").symlink_to(ROOT / "tools/clients/c")
        (command, _), *_ = commands(
            next(it for it in blocks(EXAMPLES / name / "README.md") if it.language == "console")
        )
        self._temporary = folder / "tmp"
        self._temporary.mkdir()
        self._strictness = Strictness(folder)
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "FDN_CALLS__TIMEOUT_S": "60",  # for a busy machine
            "TMPDIR": str(self._temporary),
            "PYTHONPATH": str(folder if python else ROOT),
            **variables,
        }
        self._runner = launch(
            [*_IGNORING_CTRL_C, python or sys.executable, *command.split()[1:], *options],
            cwd=folder,
            env=self._strictness.added_to(environment),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._terminal = Transcript(self._runner.stdout)
        self.expect = self._terminal.expect
        self.skip = self._terminal.skip
        self.printed = self._terminal.so_far

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                self._press_ctrl_c()
        finally:
            for pid in self._pids().values():
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGKILL)
            self._runner.close()
            print(self._terminal.whole())

    @property
    def data(self) -> Path:
        """The folder `$DATA`."""
        (folder,) = self._temporary.glob("fdn-example-*")
        return folder

    def send_signal(self, name: str, number: int) -> None:
        os.kill(self._pids()[name], number)

    def kill(self, name: str) -> None:
        """Kill a command of the Procfile. `expect` goes on behind the report of its death."""
        self.skip()
        self.send_signal(name, signal.SIGKILL)
        self.expect(rf" {name} \| was killed")

    @contextlib.contextmanager
    def absent(self, name: str) -> Iterator[None]:
        """Kill a command, and pause its successor until the end of the block."""
        self.kill(name)
        successor = int(self.expect(rf" {name} \| started as process (\d+)")[1])
        os.kill(successor, signal.SIGSTOP)
        yield
        os.kill(successor, signal.SIGCONT)

    def _pids(self) -> dict[str, int]:
        return {name: int(pid) for name, pid in _STARTED.findall(self.printed()) if name != "build"}

    def _press_ctrl_c(self) -> None:
        os.killpg(self._runner.pid, signal.SIGINT)
        printed = self._terminal.whole()
        assert self._runner.wait() == 0
        assert re.findall(r"(\S+) \| stopped$", printed, re.MULTILINE) == [*self._pids()][::-1]
        assert "Traceback" not in printed
        # Nothing is left, so the next run begins as this one did.
        assert not [*self._temporary.glob("fdn-example-*"), *self.folder.glob("fdn-data")]
        self._strictness.assert_no_warning()


def sell_through_a_kill(folder: Path, python: Path | None = None) -> None:
    """Run the shop, kill the node that writes a receipt, and require that the lamps add up."""
    with Example("shop", folder, python=python) as shop:
        node, customer = shop.expect(r"(n\d) \| writes the receipt for (\S+)").groups()
        shop.kill(node)
        shop.expect(f"node {node} is ready")
        shop.expect("has cancelled")
        shop.expect(" lamps$")
        assert f"{customer} paid 2500 cents" in shop.printed()
        assert set(re.findall(r"= (\d+) lamps", shop.printed())) == {"10000"}
