"""A trip of `sim values`: one value on one carrier, from one party to another, and the verdict on it."""

import asyncio
import contextlib
import dataclasses
import random
import re
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any, NamedTuple

import fdn
from tools.sim.values.parties import PATIENCE_S, Party
from tools.sim.values.rule import Excuse, Expectation, Form, Reading, difference, exact, is_record

__all__ = ("Trip", "ValueFault")


class ValueFault(NamedTuple):
    """A broken promise. `kind` is a key of the summary, such as `changed`. `border` is a border or a carrier."""

    seed: int
    kind: str
    border: str
    reason: str


@dataclasses.dataclass
class Trip:
    """The plan of a trip, and its outcome.

    Attributes:
        source: The expression that has made `value`.
        kind: The receiver's annotation. `Any` stands for none.
        preparations: What the receiver does once the cluster runs, before any value is sent.
        runs: The number of times that the value must arrive. A receiver fails all its runs but the last.
        forms: The forms that may arrive.
        excuses: The places of the value that permit a refusal.
        refusal: The error that the sender has got.
    """

    seed: int
    carrier: str
    rng: random.Random
    sender: Party
    receiver: Party
    source: str
    value: Any
    kind: Any
    preparations: list[Callable[[], Awaitable[Any]]] = dataclasses.field(default_factory=list)
    runs: int = 1
    forms: list[Form] = dataclasses.field(default_factory=list)
    excuses: list[Excuse] = dataclasses.field(default_factory=list)
    arrivals: list[Form] = dataclasses.field(default_factory=list)
    refusal: Exception | None = None
    _has_arrived: Future[None] = dataclasses.field(default_factory=Future)  # a handler's thread may set it

    @property
    def name(self) -> str:
        """The name of the trip's service, subject, key, task or actor."""
        return f"{self.carrier}_{self.seed}"

    def expect(self, *readings: Reading) -> None:
        """Apply the rule to the value. With several readings, each of their forms may arrive."""
        expectations = [Expectation(self.value, self.kind, it) for it in readings or [Reading()]]
        self.forms = [it.form for it in expectations]
        self.excuses = expectations[0].excuses

    def prepare(self, method: str, *args: Any, **options: Any) -> None:
        """Have the receiver call one of its methods, once the cluster runs."""
        self.preparations.append(lambda: self.receiver.do(getattr(self.receiver.api, method), *args, **options))

    def arrive(self, value: Any) -> None:
        """Record a received value. If a run remains, damage the value and raise, as a failing handler may."""
        self.arrivals.append(exact(value))
        if len(self.arrivals) < self.runs:
            _damage(value)
            raise ConnectionError("the first run fails")
        if len(self.arrivals) == self.runs:
            self._has_arrived.set_result(None)

    async def play(self, send: Callable[[], Awaitable[None]]) -> None:
        """Send the value, and wait until it has arrived or is refused."""
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PATIENCE_S):
                    await send()
                    await asyncio.shield(asyncio.wrap_future(self._has_arrived))
        except Exception as error:
            self.refusal = error

    def verdict(self) -> ValueFault | None:
        """Judge the trip. Call it after the cluster has stopped, so that a late effect counts."""
        if (found := self._broken_promise()) is None:
            return None
        annotation = re.sub(r"<class '|'>|\w+\.", "", str(self.kind))
        plan = f"{self.sender.name} to {self.receiver.name} as {annotation}: {self.source:.400}"
        return ValueFault(self.seed, found[0], self.carrier, f"{found[1]}; {plan}")

    def _broken_promise(self) -> tuple[str, str] | None:
        for run, form in enumerate(self.arrivals, 1):
            if form not in self.forms:
                return "changed", difference(self.forms[0], form) + (f" in run {run}" if run > 1 else "")
        if self.refusal is None:
            return ("lost", "no value and no error") if len(self.arrivals) < self.runs else None
        error = f"{type(self.refusal).__name__}: {self.refusal!s:.400}"
        if not self.excuses or not isinstance(self.refusal, fdn.BadRequest):
            return "wrongly_refused", error
        if self.arrivals:
            return "refused_with_effect", error
        if not any(it.is_named_in(str(self.refusal)) for it in self.excuses):
            return "refused_without_path", error
        return None


def _damage(value: Any) -> None:
    """Empty each mutable part of a value."""
    if is_record(value):
        for name in [it.kind for it in exact(value).parts]:
            _damage(getattr(value, name))
            with contextlib.suppress(AttributeError):  # the record is frozen
                setattr(value, name, None)
    elif isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            _damage(item)
    if isinstance(value, dict | list | set):
        value.clear()
    elif hasattr(value, "zero_"):  # a tensor
        value.zero_()
