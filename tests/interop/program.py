"""Builds and drives the programs of `programs/`, which use their clients without a polling loop.

Between two commands, a program blocks on its standard input, as a user's program sleeps or computes.
"""

import select
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from fdn.hosting.processes.launcher import launch
from tests.interop.peers import C_FLAGS, HERE, PATIENCE_S, build, c_objects

__all__ = ("Program", "program_command")

_SOURCES: Final = HERE / "programs"


def program_command(language: str, peer: Sequence[str | Path], folder: Path) -> Sequence[str | Path]:
    """Return the command of a language's program. It shares the build of the driver whose command is `peer`."""
    match language:
        case "c":
            objects = c_objects(Path(peer[0]).parent)
            build(
                "cc", *C_FLAGS, f"-I{HERE / 'c'}", "-o", folder / "program", _SOURCES / "program.c", *objects, "-lzmq"
            )
            return (folder / "program",)
        case "java":
            return (*peer[: peer.index("Peer")], "Program")
        case "erlang":
            return (*peer[: peer.index("-noinput")], "-run", "program", "main")
        case "node":
            return ("node", _SOURCES / "program.mjs", HERE / "node" / "fdn.js")
        case "typescript":
            return ("node", _SOURCES / "program.mjs", Path(peer[-1]).parent / "node_modules/fdn-client/dist/index.js")
    return (*peer[:-1], _SOURCES / f"program{Path(peer[-1]).suffix}")


class Program:
    """One running program."""

    def __init__(self, command: Sequence[str | Path], errors: Path) -> None:
        self._errors = errors
        with errors.open("w") as stream:
            self._process = launch(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stream, bufsize=0)

    @property
    def errors(self) -> str:
        """The program's standard error so far."""
        return self._errors.read_text()

    def run(self, verb: str, to: str = "-", count: int = 1) -> bool:
        """Let the program send the numbers below `count`. Return whether its client has reported no failure."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{verb} {to} {count}\n".encode())
        assert select.select([self._process.stdout], [], [], PATIENCE_S)[0], f"{verb} hangs: {self.errors}"
        answer: bytes = self._process.stdout.readline()
        assert answer in (b"ok\n", b"failed\n"), f"{verb} printed {answer!r}: {self.errors}"
        return answer == b"ok\n"

    def close(self, last_command: str = "") -> int:
        """Let the program close its client right after `last_command`. Return the exit status."""
        self._process.communicate(last_command.encode(), PATIENCE_S)
        return self._process.wait()

    def end(self) -> None:
        """Kill the program, if it still runs."""
        self._process.close()
