"""Drives one program in each language, in step.

`program.*` takes TIMEOUT_MS ENDPOINT..., and reads lines of commands that `;` separates. A command is
VERB NAME NUMBER TIMEOUT_MS, where a timeout of 0 is the default. The program prints each result, `ok`, or the code of
an error. `block` prints `ok`, blocks the program until the next line, and prints `ok` again.
At the end of its input, the program closes its client.
"""

import contextlib
import dataclasses
import itertools
import os
import select
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from fdn.hosting.processes.launcher import launch
from fdn.testing import ProcessCluster, eventually
from tests.interop.peers import PATIENCE_S, PATIENT

APP: Final = "tests.interop.contract.app:app"
LANGUAGES: Final = ("python", "typescript", "c")
PATIENCE_MS: Final = int(1000 * PATIENCE_S)

Command = Sequence[str | Path]
_numbers = itertools.count()


class Program:
    """One running program."""

    def __init__(self, language: str, command: Command, errors: Path, variables: Mapping[str, str]) -> None:
        self.language = language
        self.errors = errors
        with errors.open("w") as stream:
            self.process = launch(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stream, bufsize=0, env=variables
            )

    def tell(self, *commands: str) -> None:
        """Send one line. `{}` stands for the language, and an omitted word is 0."""
        whole = (" ".join([*it.format(self.language).split(), *"000"][:4]) for it in commands)
        self.process.stdin.write(f"{';'.join(whole)}\n".encode())

    def answer(self) -> str:
        is_ready = select.select([self.process.stdout], [], [], 2 * PATIENCE_S)[0]
        line = self.process.stdout.readline() if is_ready else b""
        assert line, f"{self.language} does not answer: {self.errors.read_text()}"
        return line.decode().strip()


class Programs(list[Program]):
    """The programs of a scenario. Each result has the order of `LANGUAGES`."""

    def tell(self, *commands: str) -> None:
        for program in self:
            program.tell(*commands)

    def answers(self, count: int = 1) -> list[str]:
        """Return each program's last answer of `count`."""
        return [[program.answer() for _ in range(count)][-1] for program in self]

    def run(self, *commands: str) -> list[str]:
        self.tell(*commands)
        return self.answers(len(commands))

    def unblock(self) -> None:
        self.tell()
        self.answers()

    def have_reported(self, text: str) -> list[bool]:
        return [text in program.errors.read_text() for program in self]

    def close(self) -> None:
        """End the input. A finding of the sanitizer fails the C program."""
        for program in self:
            program.process.stdin.close()
        for program in self:
            assert program.process.wait(2 * PATIENCE_S) == 0, program.errors.read_text()


@dataclasses.dataclass
class Stage:
    """The resources of one scenario. Its cluster is shared, until it calls `use_own_cluster`."""

    commands: Mapping[str, Command]
    cluster: ProcessCluster
    stack: contextlib.ExitStack
    programs: Programs = dataclasses.field(default_factory=Programs)

    def use_own_cluster(self, **variables: str) -> ProcessCluster:
        self.cluster = self.stack.enter_context(ProcessCluster(environment=PATIENT | variables, faults=True))
        return self.cluster

    def start_one(self, language: str, *endpoints: str, timeout_ms: int = PATIENCE_MS, **variables: str) -> Program:
        variables = {**os.environ, "FDN_CLUSTER": "test", "FDN_KEY_FILE": "", **variables}
        command = [*self.commands[language], str(timeout_ms), *(endpoints or [self.cluster[0].endpoint])]
        program = Program(language, command, self.cluster.folder / f"errors-{next(_numbers)}", variables)
        self.stack.callback(program.process.close)
        return program

    def start(self, *endpoints: str, timeout_ms: int = PATIENCE_MS, **variables: str) -> Programs:
        self.programs.extend(self.start_one(it, *endpoints, timeout_ms=timeout_ms, **variables) for it in LANGUAGES)
        return self.programs

    def connect(self, *endpoints: str, timeout_ms: int = PATIENCE_MS, **variables: str) -> Programs:
        programs = self.start(*endpoints, timeout_ms=timeout_ms, **variables)
        eventually("all are connected", lambda: programs.run("call echo 1") == ["1"] * 3, PATIENCE_S)
        return programs

    def wait_at_gate(self, number: int) -> None:
        eventually("a message is at the gate", (self.cluster.folder / f"reached-{number}").exists, PATIENCE_S)

    def open_gate(self, number: int) -> None:
        (self.cluster.folder / f"open-{number}").touch()
