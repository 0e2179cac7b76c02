"""The site of the runbooks: each machine is a folder with its own settings, keys and disk, and runs one real node.

`ssh`, `scp` and `systemctl` are shell scripts that act on those folders and processes. `fdn` is the real command.
"""

import contextlib
import os
import re
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TextIO
from unittest import mock

from fdn.cli.root import run
from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from tests.docs.snippets import ROOT, blocks, commands

__all__ = ("Shell", "Site", "eventually", "shows")

SHORT_WAITS = "[streaming]\nrepair_after_s = 10\n"
PROGRAMS = {
    "fdn": f'exec "{sys.executable}" -m fdn.cli "$@"',
    "ssh": """cd "$SITE/$1" || exit 255
shift
unset FDN_JOIN FDN_KEY_FILE
[ -e namespace ] && exec nsenter -t "$(cat namespace)" -U -m --preserve-credentials sh -c "cd '$PWD' && $*"
exec sh -c "$*"
""",
    "scp": 'exec cp -p "$@"',
    "systemctl": """if [ "$1" != start ] && [ -e pid ]; then
    kill "$(cat pid)"
    while [ -e pid ]; do sleep 0.05; done
fi
[ "$1" = stop ] && exit
(setsid sh unit & echo $! > pid; wait; rm pid) >> log 2>&1 < /dev/null &
""",
}


def eventually(is_true: Callable[[], object], explain: Callable[[], str], timeout_s: float = 120) -> None:
    deadline = time.monotonic() + timeout_s
    while not is_true():
        assert time.monotonic() < deadline, explain()
        time.sleep(1)


def shows(shown: str, printed: str) -> bool:
    """Whether the shown lines begin printed lines, in order. `...` stands for any text."""
    shown, printed = (
        re.sub(r"(?m)^(n\d) +leader", r"\1 voter", text) for text in (shown, printed)
    )  # any voter may lead
    lines = iter(" ".join(line.split()) for line in printed.splitlines())
    patterns = (re.escape(" ".join(line.split())).replace(r"\.\.\.", ".*") for line in shown.strip().splitlines())
    return all(any(re.match(pattern, line) for line in lines) for pattern in patterns)


class Shell:
    """An operator's shell in an empty folder, with ports of its own. `end` kills its background commands."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.base_port = free_port(40)
        self.names: dict[str, str] = {}  # what to type in place of a page's example values
        self._groups: list[int] = []
        self._count = 0
        (folder / "printed").mkdir()
        (folder / "bin").mkdir()
        for name, text in PROGRAMS.items():
            (folder / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
            (folder / "bin" / name).chmod(0o755)
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("FDN_", "PYTHON"))} | {
            "PATH": f"{folder / 'bin'}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "XDG_CONFIG_HOME": str(folder / "config"),
            "SITE": str(folder),
            "FDN_JOIN": f"127.0.0.1:{self.base_port}",
        }

    def here(self, text: str) -> str:
        """Return a page's text with this shell's ports and values."""
        for example, value in self.names.items():
            text = text.replace(example, value)
        return re.sub(r"\b74([0-3]\d)\b", lambda found: str(self.base_port + int(found[1])), text)

    def attempt(self, command: str) -> tuple[int, str]:
        """Run a command, and return its exit status and all its output."""
        typed = re.sub(r"(?<=[ '])/(etc|var|opt)/", r"\1/", re.sub(r"(\w):/(etc|var)/", r"\1/\2/", self.here(command)))
        self._count += 1
        with (self.folder / "typed").open("a") as history:
            history.write(f"{self._count} {time.strftime('%X')} {typed}\n")
        with (self.folder / f"printed/{self._count}").open("w") as output:
            is_plain = typed.startswith("fdn ") and not re.search(r"[&|;<>$]| -- ", typed)
            status = self._call(typed, output) if is_plain else self._spawn(typed, output)
        return status, self.printed()

    def _call(self, typed: str, output: TextIO) -> int:
        """Run a plain `fdn` command in this process, which saves an interpreter's start."""
        with (
            mock.patch.dict(os.environ, self.env, clear=True),
            contextlib.chdir(self.folder),
            contextlib.redirect_stdout(output),
            contextlib.redirect_stderr(output),
        ):
            return run(shlex.split(typed)[1:])

    def _spawn(self, typed: str, output: TextIO) -> int:
        command = ["sh", "-c", typed]
        process = launch(command, cwd=self.folder, env=self.env, stdout=output, stderr=output, start_new_session=True)
        try:
            return process.wait(timeout=400)
        finally:
            if process.returncode is None:
                process.close()
            elif typed.endswith("&"):
                self._groups.append(process.pid)

    def printed(self) -> str:
        """Return what the last command has printed so far."""
        return (self.folder / f"printed/{self._count}").read_text()

    def run(self, command: str, shown: str = "") -> str:
        status, printed = self.attempt(command)
        assert status == 0, f"{command}: exit status {status}\n{printed}"
        assert shows(self.here(shown), printed), f"{command} printed\n{printed}"
        return printed

    def follow(self, page: Path, *headings: str) -> list[str]:
        """Type the commands below these headings, and return their output.

        `fdn raft peers`, and each command under "Symptom" or "Check", is repeated until it prints what the page shows.
        Under "Check" it must also exit with 0. Any other command runs once, and must succeed.
        """
        lines = page.read_text(encoding="utf-8").splitlines()
        outputs = []
        for block in blocks(page):
            heading = next(line for line in reversed(lines[: block.line]) if line.startswith("#")).lstrip("# ")
            if block.language == "console" and heading in headings:
                for command, shown in commands(block):
                    if heading in ("Symptom", "Check") or command == "fdn raft peers":
                        outputs.append(self.look(command, shown, must_succeed=heading == "Check"))
                    else:
                        outputs.append(self.run(command, shown))
        assert outputs, f"{page.name} has no command under {headings}"
        return outputs

    def look(self, command: str, shown: str, *, must_succeed: bool = True) -> str:
        """Repeat a command until it prints what is shown."""
        status, printed = 0, ""

        def is_shown() -> bool:
            nonlocal status, printed
            status, printed = self.attempt(command)
            return shows(self.here(shown), printed) and not (must_succeed and status)

        eventually(is_shown, lambda: f"{command} exits with {status}, and prints\n{printed}")
        return printed

    def end(self) -> None:
        for group in self._groups:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)


class Site(Shell):
    """The state nodes n1 to n3, the spare machine n4, and the stateless workers w1 and w2, all with keys."""

    MACHINES = ("n1", "n2", "n3", "n4", "w1", "w2")

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.seeds = [f"127.0.0.1:{self.base_port + 4 * index}" for index in range(4)]
        self.env |= {"FDN_JOIN": ",".join(self.seeds), "FDN_KEY_FILE": "keys/ops.key"}
        for index, name in enumerate(self.MACHINES):
            home = folder / name
            for path in ("etc/fdn/keys", "var/lib", "var/log", "opt/shop"):
                (home / path).mkdir(parents=True)
            is_worker = name.startswith("w")
            (home / "etc/fdn/fdn.toml").write_text(
                f'bind = "tcp://127.0.0.1:{self.base_port + 4 * index}"\njoin = {self.seeds[:3]}\nexpect = 3\n'
                f'key_file = "{home}/etc/fdn/keys/{name}.key"\njoin_timeout_s = 120\npreset = "lan"\n'
                + ("stateless = true\n" if is_worker else f'data_dir = "{home}/var/lib/fdn"\n')
                + SHORT_WAITS
            )
            program = "run shop:app" if is_worker else "node run"
            (home / "unit").write_text(f"exec fdn {program} --config etc/fdn/fdn.toml\n")
            shutil.copy(Path(__file__).with_name("beside") / "runbook_shop.py", home / "shop.py")
            (home / "opt/shop/install").write_text('#!/bin/sh\necho "$1" > release\n')
            (home / "opt/shop/install").chmod(0o755)

    def end(self) -> None:
        for pid in self.folder.glob("*/pid"):
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                os.kill(int(pid.read_text()), signal.SIGKILL)
        super().end()

    def lose(self, name: str) -> None:
        """Kill a machine's node, and destroy its disk."""
        pid = self.folder / name / "pid"
        os.kill(int(pid.read_text()), signal.SIGKILL)
        eventually(lambda: not pid.exists(), lambda: f"{name} still runs")
        shutil.rmtree(self.folder / name / "var/lib/fdn", ignore_errors=True)
