"""Records client operations with their replies and times: the input of every consistency checker.

An operation without a reply has an unknown outcome: it may have taken effect, may do so later, or never. Histories are
written as JSON lines, one per operation, which other checkers can read.
"""

import dataclasses
import enum
import itertools
import json
from collections.abc import Iterable, Iterator
from typing import Any, Protocol

from tools.sim.world import STARTS_AT

__all__ = ("History", "Operation", "Outcome", "from_json_lines", "write_gap_s")


class Outcome(enum.StrEnum):
    """The outcome of an operation, as far as the client knows."""

    OK = "ok"
    FAIL = "fail"  # certainly without effect
    UNKNOWN = "unknown"


@dataclasses.dataclass(slots=True, eq=False)
class Operation:
    """One operation of one client.

    Attributes:
        process: The client's number. A client runs one operation at a time.
        op: The kind of operation, such as "put", "get" or "cas".
        key: The key that it acts on.
        input: Its argument, as JSON values. For "cas", the pair of the expected and the new value.
        output: Its result.
        invoke_ns: The time of the invocation, in nanoseconds of one common clock.
        return_ns: The time of the reply, or None without one.
        outcome: See `Outcome`.
    """

    process: int
    op: str
    key: str
    input: Any
    invoke_ns: int
    output: Any = None
    return_ns: int | None = None
    outcome: Outcome = Outcome.UNKNOWN

    def __str__(self) -> str:
        end = "      ...     " if self.return_ns is None else f"{self.return_ns / 1e9:14.6f}"
        told = {Outcome.OK: f" -> {self.output!r}", Outcome.FAIL: " failed", Outcome.UNKNOWN: " unknown"}[self.outcome]
        with_what = "" if self.input is None else repr(self.input)
        return f"{self.invoke_ns / 1e9:14.6f} {end}  client {self.process}: {self.op}({self.key}, {with_what}){told}"


class Clock(Protocol):
    """A source of time: a `World`, or a real clock."""

    @property
    def now(self) -> float:
        """Monotonic seconds."""


class History:
    """Records operations as they happen.

    Args:
        world: The source of time.
    """

    def __init__(self, world: Clock) -> None:
        self.operations: list[Operation] = []
        self._world = world
        self._last_ns = 0

    def invoke(self, process: int, op: str, key: str, input: Any = None) -> Operation:
        """Record the invocation of an operation, and return the operation."""
        operation = Operation(process, op, key, input, self.now_ns())
        self.operations.append(operation)
        return operation

    def ok(self, operation: Operation, output: Any = None) -> None:
        """Record that the operation succeeded."""
        operation.outcome, operation.output, operation.return_ns = Outcome.OK, output, self.now_ns()

    def fail(self, operation: Operation) -> None:
        """Record that the operation failed, and will never take effect."""
        operation.outcome, operation.return_ns = Outcome.FAIL, self.now_ns()

    def json_lines(self) -> Iterator[str]:
        """Yield one JSON line per operation, in the order of invocation."""
        for operation in self.operations:
            fields = dataclasses.asdict(operation)
            if operation.return_ns is None:
                del fields["return_ns"]
            yield json.dumps(fields, sort_keys=True)

    def now_ns(self) -> int:
        """Return a strictly increasing timestamp for an event that happens now."""
        # Events of the same instant still get distinct, ordered timestamps.
        self._last_ns = max(round(self._world.now * 1e9), self._last_ns + 1)
        return self._last_ns


def from_json_lines(lines: Iterable[str]) -> list[Operation]:
    """Parse operations from JSON lines of any origin.

    Raises:
        ValueError: A line is not a valid operation.
    """
    operations = []
    for number, line in enumerate(lines, start=1):
        if not line.strip():
            continue
        try:
            fields = json.loads(line)
            operations.append(Operation(**{**fields, "outcome": Outcome(fields["outcome"])}))
        except (ValueError, TypeError, KeyError) as error:
            raise ValueError(
                f"line {number} is no operation: {error}; expected the fields of tools.sim.Operation"
            ) from None
    return operations


def write_gap_s(operations: Iterable[Operation], until_s: float | None = None) -> float:
    """The longest time, in seconds, without an acknowledged write.

    Args:
        operations: Everything but a "get" is a write.
        until_s: Virtual time at which the last gap ends; the last answer if None.
    """
    acked_ns = sorted(it.return_ns for it in operations if it.op != "get" and it.outcome is Outcome.OK and it.return_ns)
    if until_s is not None:
        acked_ns.append(round((STARTS_AT + until_s) * 1e9))
    return max((after - before for before, after in itertools.pairwise(acked_ns)), default=0) / 1e9
