"""The record of one seed of `soak stops`. Pure.

All processes append to one file, so the order of its lines is the order in time. Each line begins with the name of the
process that it concerns.

| Rest of the line | Meaning |
|---|---|
| `ready` | The program has started. |
| `offered FLOW` | The program serves the flow, or subscribes to it. |
| `moved` | The program's client has left its first node, and works through another one. |
| `sent FLOW NUMBER` | The send has returned, or the stream was given the item. A plain REQ has written its request. |
| `began FLOW NUMBER` | A handler of a long call has begun. |
| `got FLOW NUMBER` | The handler has ended, or the reader has the item. A lock's number is its fencing token. |
| `answered FLOW NUMBER` | The caller has the reply. |
| `gathered FLOW NUMBER PROCESS` | The result of `call_all` has a reply of that process. |
| `failed FLOW NUMBER ERROR` | A send, a call, a stream, a watch or a lock has raised. |
| `done FLOW` | The sender has ended the flow. |
| `socket FLOW ADDRESS` | The bridge has a socket for the flow. |
| `read FLOW COUNT` | The bridge has reported at its end how many messages it has read. |
| `stopping` | The planned stop of the process begins. |
| `exited STATUS` | The process has ended. The status `hung` says that it had to be killed. |
| `seconds SECONDS` | The steady flows have run for this long. |
| `error TEXT` | The seed could not run as planned. |
"""

import collections
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

__all__ = ("Entry", "Record")

_DROP: Final = re.compile(r"dropped (\d+) \w+\(s\) for (.+?): ")  # the line of `fdn.messages.drop_log`
_TRACEBACK: Final = re.compile(r'^[ |]*File ".*/fdn/.*\.py", line \d+.*$|^ +at .*/fdn-client/.*$', re.MULTILINE)


class Entry(NamedTuple):
    """One line about a message. `position` is the line's number in the record."""

    position: int
    process: str
    number: int


@dataclass(slots=True)
class Record:
    """The lines of all processes, and their logs.

    Attributes:
        entries: By word and flow, the lines that have a number.
        marks: By process and the rest of the line, the position of each line without a value.
        failures: Each failure's flow, number and error.
        flows_at: The flow of each address of a bridge.
        exits: The process and the status of each exit. A node that restarts has several.
        stops: The number of planned stops that have begun.
        logs: By process, its standard error.
    """

    length: int = 0
    entries: dict[tuple[str, str], list[Entry]] = field(default_factory=lambda: collections.defaultdict(list))
    marks: dict[tuple[str, str], int] = field(default_factory=dict)
    failures: list[tuple[str, int, str]] = field(default_factory=list)
    flows_at: dict[str, str] = field(default_factory=dict)
    exits: list[tuple[str, str]] = field(default_factory=list)
    stops: int = 0
    seconds: float = 0.0
    errors: list[str] = field(default_factory=list)
    logs: dict[str, str] = field(default_factory=dict)

    def add(self, line: str) -> None:
        """Take the next line."""
        if self.errors:  # the stage kills the processes, so their further lines prove nothing
            return
        self.length += 1
        process, *words = line.split(" ")
        match words:
            case [("sent" | "began" | "got" | "answered" | "read") as word, flow, number]:
                self.entries[word, flow].append(Entry(self.length, process, int(number)))
            case ["gathered", flow, number, instance]:
                self.entries["gathered", flow].append(Entry(self.length, instance, int(number)))
            case ["failed", flow, number, *error]:
                self.failures.append((flow, int(number), f"{process}: {' '.join(error)}"))
            case ["ready" | "moved" | "stopping"] | ["offered" | "done", _]:
                self.marks[process, " ".join(words)] = self.length
                self.stops += words == ["stopping"]
            case ["socket", flow, address]:
                self.flows_at[address] = flow
            case ["exited", status]:
                self.exits.append((process, status))
                self.marks.setdefault((process, "exited"), self.length)
            case ["seconds", seconds]:
                self.seconds = float(seconds)
            case ["error", *text]:
                self.errors.append(" ".join(text))
            case _:
                raise ValueError(f"a process has written an unknown line: {line}")

    def numbers(self, word: str, flow: str, process: str = "") -> list[int]:
        """Return the numbers of a flow's lines with `word`, from all processes or from one."""
        return [it.number for it in self.entries[word, flow] if process in ("", it.process)]

    def discards(self) -> Iterator[tuple[str, str, int]]:
        """Yield the process, the flow or other target, and the count of each logged discard."""
        for process, log in self.logs.items():
            for count, quoted in _DROP.findall(log):
                target = quoted.strip("\\'\"")
                yield process, self.flows_at.get(target.rpartition(" ")[2], target), int(count)

    def tracebacks(self) -> Iterator[tuple[str, str]]:
        """Yield each process that has logged a traceback through fdn, with the last such frame."""
        for process, log in self.logs.items():
            if frames := _TRACEBACK.findall(log):
                yield process, frames[-1].strip()
