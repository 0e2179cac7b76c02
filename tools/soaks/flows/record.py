"""The record of one seed of `soak flows`, which the peers write line by line. Pure.

| Line | Meaning |
|---|---|
| `ready [ENDPOINT]` | The peer has started. |
| `ok COMMAND` | The peer has carried out a command other than `send`. |
| `sent FLOW NUMBER` | The send has returned, or the stream was given the item. |
| `failed FLOW NUMBER ERROR` | The send has raised. |
| `got FLOW NUMBER IS_INTACT IS_CLEAN MISSED` | The handler has begun, or the reader has the item. |
| `gap FLOW` | The receiver has lost its node. A `MISSED` of -1 says so too. |
| `reply FLOW NUMBER IS_INTACT` | The caller has the reply. |
| `gathered FLOW NUMBER ERRORS PEER...` | `call_all` has returned that many errors, and the replies of these peers. |
| `closed FLOW` | The items of a stream have ended without an error. |
| `end FLOW whole`, `end FLOW aborted` | The reader of a stream has seen its end, or an error. |
| `done FLOW` | The caller's task has ended. |
| `told TEXT` | The library has reported a possible loss to its program. |
| `counted NUMBER` | The total of the messages that this peer says it has dropped. |
| `problem TEXT` | An entry of the cluster's list of problems. |
"""

import collections
from dataclasses import dataclass, field
from typing import Final

from tools.soaks.flows.plan import Flow

__all__ = ("MARK", "FlowRecord", "Record")

MARK: Final = 1_000_000  # the number of a probe behind a flow's last message; no oracle judges a probe


@dataclass(slots=True)
class FlowRecord:
    """What both ends of one flow have seen. The lists hold the numbers of messages, in the order of their lines.

    Attributes:
        gathered: By the number of a `call_all`, its count of errors and the peers that have replied.
        missed: The sum of the drops that the subscription has reported.
        has_gap: Whether the subscription has reported a gap of unknown size.
        end: `whole`, `aborted`, or empty while the stream's reader has seen no end.
    """

    sent: list[int] = field(default_factory=list)
    failed: dict[int, str] = field(default_factory=dict)
    got: list[int] = field(default_factory=list)
    changed: list[int] = field(default_factory=list)
    leaked: list[int] = field(default_factory=list)
    gathered: dict[int, tuple[int, list[str]]] = field(default_factory=dict)
    replies: int = 0
    missed: int = 0
    has_gap: bool = False
    has_mark: bool = False
    is_closed: bool = False
    is_done: bool = False
    end: str = ""

    def missing(self) -> list[int]:
        """Return the accepted messages that have not arrived."""
        return sorted(set(self.sent) - set(self.got))

    def is_complete(self, flow: Flow) -> bool:
        """Whether the caller has ended, and each message has arrived or was reported as dropped."""
        if flow.is_stream:  # an aborted upload may never begin its handler
            return self.is_done and (bool(self.end) or not self.got)
        if flow.verb == "latest":
            return self.is_done and self.got[-1:] == self.sent[-1:]
        if flow.verb == "call_all":
            return self.is_done
        return self.is_done and len(self.missing()) <= (0 if flow.role in ("acked", "following") else self.missed)


@dataclass(slots=True)
class Record:
    """The lines of all peers, and the driver's own observations.

    Attributes:
        progress: The number of lines about each flow's messages, without probes.
        held_up: For each steady flow that stood still during the fault, the number of messages that it had by then.
        growth_mb: By peer, the peak of its resident memory above the level at its start.
        errors: Why the seed could not run as planned.
    """

    flows: dict[str, FlowRecord] = field(default_factory=lambda: collections.defaultdict(FlowRecord))
    progress: collections.Counter[str] = field(default_factory=collections.Counter)
    endpoints: dict[str, str] = field(default_factory=dict)
    answers: collections.Counter[str] = field(default_factory=collections.Counter)
    told: dict[str, str] = field(default_factory=dict)
    counted: dict[str, int] = field(default_factory=dict)
    problems: set[str] = field(default_factory=set)
    held_up: dict[str, int] = field(default_factory=dict)
    growth_mb: dict[str, int] = field(default_factory=dict)
    errors: list[str] = field(default_factory=list)

    def add(self, peer: str, line: str) -> None:
        """Take one line of a peer."""
        word, _, rest = line.partition(" ")
        if word == "ready":
            self.endpoints[peer] = rest
        elif word == "ok":
            self.answers[peer] += 1
        elif word == "told":
            self.told[peer] = rest
        elif word == "counted":
            self.counted[peer] = int(rest)
        elif word == "problem":
            self.problems.add(rest)
        else:
            name, *values = rest.split(" ")
            if _add_to_flow(self.flows[name], word, values):
                self.progress[name] += 1


def _add_to_flow(seen: FlowRecord, word: str, values: list[str]) -> bool:
    """Return whether the line shows progress."""
    match word, values:
        case "got", [number, is_intact, is_clean, missed]:
            seen.missed += max(0, int(missed))
            seen.has_gap |= int(missed) < 0
            if int(number) == MARK:
                seen.has_mark = True
                return False
            seen.got.append(int(number))
            seen.changed += [int(number)] * (is_intact == "0")
            seen.leaked += [int(number)] * (is_clean == "0")
        case (("sent" | "failed"), [number, *_]) if int(number) == MARK:
            return False
        case "sent", [number]:
            seen.sent.append(int(number))
        case "failed", [number, *error]:
            seen.failed[int(number)] = " ".join(error)
            return False
        case "reply", [number, is_intact]:
            seen.replies += 1
            seen.changed += [int(number)] * (is_intact == "0")
        case "gathered", [number, errors, *peers]:
            seen.gathered[int(number)] = int(errors), peers
        case "gap", []:
            seen.has_gap = True
        case "closed", []:
            seen.is_closed = True
        case "end", [how]:
            seen.end = how
        case "done", []:
            seen.is_done = True
        case _:
            raise ValueError(f"a peer has written an unknown line: {word} {values}")
    return True
