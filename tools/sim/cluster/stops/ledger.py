"""The record of a seed's messages, stops and logged drops, and its oracle. It reads no clock, and knows no node.

Each accepted message is handled once, and in its sender's order. There are two exceptions:

- A plain subscriber is owed only the events from its `subscribe` until its stop. It may miss a suffix, and no hole.
- A message that a stopping receiver has handed to another one, as `redelivered`, begins late there.
"""

import collections
import dataclasses
import math
import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from tools.sim.cluster.stops.plan import Route

__all__ = ("Breach", "Ledger", "Message", "Run", "Stop")

_DROP_LINE: Final = re.compile(r"dropped (\d+) (?:cast|event)\(s\) for '?(.*?)'?: ")
_ORDERED: Final = ("cast", "event", "group", "durable", "watch")
_SHOWN_MAX: Final = 4


class Breach(NamedTuple):
    """A broken promise, as `World.require` takes it."""

    promise: str
    evidence: str


@dataclasses.dataclass(eq=False, kw_only=True)
class Stop:
    """One orderly stop of one process, such as `n1/2`. `number` is its place in the schedule."""

    number: int
    kind: str
    process: str
    began_at: float
    ended_at: float = math.inf

    def __str__(self) -> str:
        return f"stop {self.number}, {self.kind} of {self.process} from {self.began_at:.4f} to {self.ended_at:.4f}"


@dataclasses.dataclass(eq=False, kw_only=True)
class Run:
    """One run of a handler. A run that fdn has cancelled never ends, and does not count as handled."""

    receiver: str
    began_at: float
    is_redelivered: bool = False
    has_ended: bool = False


@dataclasses.dataclass(eq=False, kw_only=True)
class Message:
    """One message, call, write or task.

    Attributes:
        via: The sender's node, if the sender is a client.
        addressee: The name of the only process that may handle the message, or nothing.
        is_accepted: Whether the send has returned without an error.
        published_at: The time by which a node certainly had the message.
    """

    number: int
    route: Route
    sender: str
    sent_at: float
    via: str = ""
    addressee: str = ""
    is_accepted: bool = False
    published_at: float = math.inf
    runs: list[Run] = dataclasses.field(default_factory=list)

    def __str__(self) -> str:
        runs = ", ".join(f"{it.receiver} at {it.began_at:.4f}{' (cancelled)' * (not it.has_ended)}" for it in self.runs)
        via = f" via {self.via}" * bool(self.via)
        return f"message {self.number} of {self.sender}{via}, sent at {self.sent_at:.4f}, ran on: {runs or 'nobody'}"

    @property
    def target(self) -> str:
        return f"{self.route.name}@{self.addressee}" if self.addressee else self.route.name

    def handled_by(self, receiver: str = "") -> int:
        """Return the number of finished runs, on one receiver or on all."""
        return sum(it.has_ended and receiver in ("", it.receiver) for it in self.runs)


class Ledger:
    """All that the oracle knows.

    Attributes:
        receivers: For each route, the time from which each process has received.
    """

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.stops: list[Stop] = []
        self.receivers: dict[Route, dict[str, float]] = collections.defaultdict(dict)
        self._begun: list[tuple[Message, Run]] = []
        self._drop_lines: dict[str, list[str]] = collections.defaultdict(list)

    def begin(self, number: int, run: Run) -> None:
        """Record the beginning of a handler's run."""
        message = self.messages[number]
        message.runs.append(run)
        message.published_at = min(message.published_at, run.began_at)
        self._begun.append((message, run))

    def on_log(self, who: str, line: str) -> None:
        """Keep a line of `fdn.messages.drop_log`, and ignore any other."""
        if found := _DROP_LINE.search(line):
            self._drop_lines[found[2]].append(f"{who}: {line}")

    def near(self, moment: float) -> str:
        """Name the stops that were running at a moment, or else the closest one."""
        if running := [it for it in self.stops if it.began_at <= moment <= it.ended_at]:
            return f"during {' and '.join(map(str, running))}"
        if not self.stops:
            return "without any stop"
        stop = min(self.stops, key=lambda it: max(it.began_at - moment, moment - it.ended_at))
        if moment < stop.began_at:
            return f"{stop.began_at - moment:.4f} s before {stop}"
        return f"{moment - stop.ended_at:.4f} s after {stop}"

    def breaches(self) -> Iterator[Breach]:
        """Yield each broken promise, once for each route."""
        routes = {it.route.name: it.route for it in self.messages}
        for route in routes.values():
            messages = [it for it in self.messages if it.route == route]
            yield from (self._judge_shared if route.is_shared else self._judge_plain)(route, messages)
            if route.verb in _ORDERED:
                yield from self._judge_order(route)
        for _, lines in sorted(self._drop_lines.items()):
            yield Breach("stops: a log counts drops", "; ".join(lines))

    def _judge_shared(self, route: Route, messages: Sequence[Message]) -> Iterator[Breach]:
        yield from self._breach(route, "was handled twice", [(it, "") for it in messages if it.handled_by() > 1])
        yield from self._breach(
            route, "was lost", [(it, "") for it in messages if it.is_accepted and not it.handled_by()]
        )
        strays = [(it, "") for it in messages if it.addressee and it.runs and not it.handled_by(f"{it.addressee}/1")]
        yield from self._breach(route, "was not handled by its addressee", strays)

    def _judge_plain(self, route: Route, messages: Sequence[Message]) -> Iterator[Breach]:
        doubled: list[tuple[Message, str]] = []
        lost: list[tuple[Message, str]] = []
        for receiver, since in self.receivers[route].items():
            doubled += [(it, receiver) for it in messages if it.handled_by(receiver) > 1]
            stop = next((it for it in self.stops if it.process == receiver and it.kind != "service_drain"), None)
            last = {it.sender: it.number for it in messages if it.handled_by(receiver)}
            for message in messages:
                if message.handled_by(receiver) or not message.is_accepted:
                    continue
                is_owed = message.sent_at > since
                if stop is None or message.number < last.get(message.sender, -1):
                    is_lost = is_owed
                else:
                    is_lost = is_owed and route.verb != "watch" and message.published_at < stop.began_at
                if is_lost:
                    lost.append((message, receiver))
        yield from self._breach(route, "was handled twice", doubled)
        yield from self._breach(route, "was lost", lost)

    def _judge_order(self, route: Route) -> Iterator[Breach]:
        latest: dict[tuple[str, str], int] = {}
        late = []
        for message, run in self._begun:
            if message.route == route and not (run.is_redelivered and route.is_shared):
                flow = message.sender, run.receiver
                if message.number < latest.get(flow, -1):
                    late.append((message, f"{run.receiver}, after message {latest[flow]}"))
                latest[flow] = max(message.number, latest.get(flow, -1))
        yield from self._breach(route, "began out of order", late)

    def _breach(self, route: Route, what: str, cases: Sequence[tuple[Message, str]]) -> Iterator[Breach]:
        if cases:
            noun = _noun(route)
            article = "an" if noun in ("event", "upload") else "a"
            yield Breach(f"stops: {article} {noun} {what}", self._list(route, f"{len(cases)} in all", cases))

    def _list(self, route: Route, head: str, cases: Sequence[tuple[Message, str]]) -> str:
        """Describe the first messages, each with its receiver and the nearest stop."""
        lines = [f"{route.name}: {head}; its receivers are {', '.join(self.receivers[route])}"]
        for message, receiver in cases[:_SHOWN_MAX]:
            lines += [f"{f'for {receiver}: ' * bool(receiver)}{message}", f"  {self.near(message.sent_at)}"]
        if rest := sorted({it.number for it, _ in cases[_SHOWN_MAX:]}):
            lines.append(f"further messages: {', '.join(map(str, rest))}")
        return "\n    ".join([*lines, *(f"log of {it}" for it in self._drop_lines.get(route.name, ()))])


def _noun(route: Route) -> str:
    nouns = {"group": "group event", "durable": "durable event", "watch": "watched write"}
    return nouns.get(route.verb, route.verb)
