"""The programs of other languages, driven over a pipe: a command a line, and lines that say what happened.

Lines are maps in MessagePack, in hexadecimal digits, because that is what every client can read and write anyway.

What they understand is told in `README.md`.
"""

import dataclasses
import functools
import itertools
import os
import select
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgpack

from fdn.hosting.processes.launcher import launch
from tools.clients import typescript_build as typescript
from tools.testing import components

__all__ = (
    "C_FLAGS",
    "LANGUAGES",
    "PATIENCE_S",
    "PATIENT",
    "ROOT",
    "Failure",
    "Language",
    "Peer",
    "build",
    "c_objects",
    "why_not",
)

ROOT: Final = Path(__file__).parents[2]
HERE: Final = Path(__file__).parent
PATIENCE_S: Final = 60.0  # a busy machine is slow; nothing is asserted about it
PATIENT: Final = {"FDN_EVENTS__SUBSCRIBE_TIMEOUT_S": "60"}  # for nodes whose members confirm late
C_FLAGS: Final = ("-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")  # a finding ends the program


@dataclasses.dataclass(frozen=True)
class Language:
    """One program.

    Attributes:
        title: What people call the language.
        missing: Why the program cannot run here; nothing if it can.
        prepare: Makes it ready, in a folder for what is built, and returns the command that starts it.
        lacks: Why it cannot do a thing at all, by the name that the thing has in `conformance.py`.
    """

    title: str
    missing: Callable[[Path], str]
    prepare: Callable[[Path], Sequence[str | Path]]
    lacks: Mapping[str, str] = dataclasses.field(default_factory=dict)


def _node(folder: Path) -> Sequence[str | Path]:
    del folder
    return ("node", HERE / "node" / "peer.js")


def _typescript(folder: Path) -> Sequence[str | Path]:
    return ("node", *typescript.build(folder, HERE / "typescript" / "peer.mjs"))


def _c(folder: Path) -> Sequence[str | Path]:
    build("make", "-j2", "-C", HERE / "c", f"BUILD={folder}", f"CFLAGS={' '.join(C_FLAGS)}")
    return (folder / "peer",)


def c_objects(folder: Path) -> list[Path]:
    """Return the C client's object files in the folder of its build, without those of the driver."""
    return [each for each in folder.glob("*.o") if each.stem not in ("peer", "handlers", "say")]


def _java(folder: Path) -> Sequence[str | Path]:
    sources = [*sorted(HERE.glob("java/*.java")), HERE / "programs" / "Program.java"]
    build(
        "javac", "-J-XX:TieredStopAtLevel=1", "-Xlint:all", "-Werror", "-cp", components.JEROMQ, "-d", folder, *sources
    )
    return ("java", "-XX:TieredStopAtLevel=1", "-cp", f"{folder}:{components.JEROMQ}", "Peer")


def _erlang(folder: Path) -> Sequence[str | Path]:
    build(
        "erlc", "-Wall", "-Werror", "-o", folder, *sorted(HERE.glob("erlang/*.erl")), HERE / "programs" / "program.erl"
    )
    return ("env", "ERL_CRASH_DUMP_BYTES=0", "erl", "-noshell", "-pa", folder, "-noinput", "-s", "fdn_peer", "main")


def build(*command: str | Path) -> None:
    """Run a compiler, and fail with its output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def _script(*command: str) -> Callable[[Path], Sequence[str | Path]]:
    return lambda folder: (*command[:-1], HERE / command[-1])


def _scripted(name: str, prepare: Callable[[Path], Sequence[str | Path]], **lacks: str) -> Language:
    title, *_ = components.SCRIPTS[name].title.split()
    return Language(title, functools.partial(components.missing_script, name), prepare, lacks)


_BARE: Final = "it speaks ZMTP by itself, without CURVE"
_OLD_JEROMQ: Final = "JeroMQ has CURVE from 0.5 on, Debian's is 0.3"

LANGUAGES: Final = {
    "typescript": Language("TypeScript", components.missing_typescript, _typescript),
    "node": Language("Node.js", components.missing_node, _node),
    "c": Language("C", components.missing_c, _c),
    "java": _scripted("java", _java, keys=_OLD_JEROMQ, wrong_key=_OLD_JEROMQ),
    "perl": _scripted("perl", _script("perl", "perl/peer.pl")),
    "ruby": _scripted("ruby", _script("ruby", "ruby/peer.rb")),
    "php": _scripted("php", _script("php", "php/peer.php")),
    "erlang": _scripted("erlang", _erlang, keys=_BARE, wrong_key=_BARE),
    "lua": _scripted("lua", _script("luajit", "lua/peer.lua")),
}


@functools.cache
def why_not(language: str) -> str:
    """Why a program cannot run here; nothing if it can."""
    return LANGUAGES[language].missing(ROOT)


class Failure(Exception):
    """A command of the peer's failed: the body of the ERROR."""

    def __init__(self, body: Mapping[str, Any]) -> None:
        super().__init__(f"{body.get('code')}: {body.get('message')}")
        self.body = body
        self.code = body.get("code")


class Peer:
    """One running program. Commands have numbers, and what is said about one carries it."""

    def __init__(self, language: str, command: Sequence[str | Path]) -> None:
        self.language = language
        self.process = launch(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self._numbers = itertools.count(1)
        self._said: list[dict[str, Any]] = []
        self._rest = b""

    def name(self, what: str) -> str:
        """A name of a service or subject that no other test of a shared cluster uses."""
        return f"{self.language}{self.process.pid}.{what}"

    def tell(self, verb: str, **arguments: Any) -> int:
        """Give a command, and return its number."""
        number = next(self._numbers)
        if verb in ("call", "stream"):
            arguments.setdefault("timeout_ms", int(1000 * PATIENCE_S))
        assert self.process.stdin is not None
        self.process.stdin.write(msgpack.packb({"id": number, "do": verb, **arguments}).hex().encode() + b"\n")
        return number

    def ask(self, verb: str, **arguments: Any) -> Any:
        """Give a command, and return its result.

        Raises:
            Failure: It failed.
        """
        return self.result(self.tell(verb, **arguments))

    def result(self, number: int) -> Any:
        """What became of a command; see `ask`."""
        line = self.wait(lambda line: line.get("re") == number and ("ok" in line or "error" in line))
        if "error" in line:
            raise Failure(line["error"])
        return line["ok"]

    def next(self, number: int, key: str) -> Any:
        """The next that is said about a command under this key, such as an `item` or `event`."""
        return self.wait(lambda line: line.get("re") == number and key in line)[key]

    def news(self, key: str) -> dict[str, Any]:
        """The next line that is about no command and has this key."""
        return self.wait(lambda line: "re" not in line and key in line)

    def items(self, number: int) -> list[Any]:
        """All items of a stream, to its end."""
        self.wait(lambda line: line.get("re") == number and ("ok" in line or "error" in line), keep=True)
        return [line["item"] for line in self.said(number, "item")]

    def said(self, number: int, key: str) -> list[dict[str, Any]]:
        """What has been said by now about a command under this key, and not been taken yet."""
        self.ask("nothing")
        mine: list[dict[str, Any]] = []
        others: list[dict[str, Any]] = []
        for line in self._said:
            (mine if line.get("re") == number and key in line else others).append(line)
        self._said = others
        return mine

    def wait(self, wanted: Callable[[dict[str, Any]], bool], *, keep: bool = False) -> dict[str, Any]:
        """The first line that is wanted, of those not yet taken."""
        give_up_at = time.monotonic() + PATIENCE_S
        looked_at = 0
        while True:
            for line in self._said[looked_at:]:
                looked_at += 1
                if wanted(line):
                    if not keep:
                        self._said.remove(line)
                    return line
            self._read(give_up_at)

    def _read(self, give_up_at: float) -> None:
        assert self.process.stdout is not None
        readable, _, _ = select.select([self.process.stdout], [], [], max(0.0, give_up_at - time.monotonic()))
        if not readable:
            self.end()  # who hangs would hang in every test that follows
            raise AssertionError(f"{self.language} said nothing for {PATIENCE_S} s; unread: {self._said[-20:]}")
        chunk = os.read(self.process.stdout.fileno(), 1 << 16)
        assert chunk, f"{self.language} ended with {self.process.wait(10)}; unread: {self._said[-20:]}"
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        for line in lines:
            try:
                self._said.append(msgpack.unpackb(bytes.fromhex(line.decode()), strict_map_key=False))
            except ValueError:
                raise AssertionError(f"{self.language} printed {line.decode(errors='replace')!r}") from None

    def end(self) -> None:
        """Kill it, if it still runs."""
        self.process.close()
