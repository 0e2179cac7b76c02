"""Generates the source of a workflow, and of an edited version."""

import dataclasses
import itertools
import random
import re
from typing import Final

__all__ = ("SAFE_EDITS", "SIGNALS", "Program", "generate", "has_call")

SIGNALS: Final = ("a", "b")
_SAFE: Final = ("add", "remove", "reorder", "field")
SAFE_EDITS: Final = (*_SAFE, "named")  # "named" renames a function, and passes its former name as `name=`
_PLAIN_EDITS: Final = (*_SAFE, *_SAFE[:3], "add", "none", "argument", "parameter", "bug", "kind", "guard", "twin")
_EDITS: Final = (*SAFE_EDITS, "add", "remove", "none", "none", *("rename", "captured") * 3, "argument", "guard")
_HABITS: Final = ("finally", "finally", "timer", "timer", "limit", "captured", "unawaited")
_Lines = list[tuple[str, str]]  # each line follows its builds: "old", "new", or "" for both


@dataclasses.dataclass(frozen=True, slots=True)
class Program:
    """Two modules, each with the workflow `main`. `edit` is "none" if they are equal."""

    edit: str
    old: str
    new: str


def has_call(source: str, function: str, label: str | None) -> bool:
    """Return whether a build has the call that has stored a step. Only calls with a label are ever removed."""
    pattern = rf"{function.partition(':')[2]}, run, f'{label.partition('-')[0]}\b" if label else ""
    return bool(re.search(pattern, source))


def generate(rng: random.Random, *, is_plain: bool) -> Program:
    """Return a program with one kind of edit, in several places.

    A plain program has no `finally` block, no timer of asyncio, no unawaited or renamed step, and no captured argument.
    """
    edit = rng.choice(_PLAIN_EDITS if is_plain else _EDITS)
    writer = _Writer(rng, edit, () if is_plain else _HABITS)
    body = writer.restarting() if rng.random() < 0.15 else writer.body()
    lines = [
        ("", "class Order(msgspec.Struct):"),
        ("", "    count: int"),
        *[("new", "    note: str = ''")] * (edit == "field"),
        ("old", "async def main(run: str, done: int, flow: fdn.Flow):"),
        ("new", f"async def main(run: str, done: int, {'more: int, ' * (edit == 'parameter')}flow: fdn.Flow):"),
        *_indented(
            [
                *[("new", "BOOKS[run].is_edited = True")] * (edit == "twin"),
                ("", "quotes = {}"),
                *body,
                *[("new", "unknown")] * (edit == "bug"),
            ]
        ),
    ]
    old, new = ("\n".join(text for only, text in lines if only in ("", build)) for build in ("old", "new"))
    return Program(edit if old != new else "none", old, new)


def _indented(lines: _Lines) -> _Lines:
    return [(only, f"    {text}") for only, text in lines]


def _both(*texts: str) -> _Lines:
    return [("", text) for text in texts]


class _Writer:
    """Each effect gets a label of its own. `turn` is the part of the label that tells the turns of loops apart."""

    def __init__(self, rng: random.Random, edit: str, habits: tuple[str, ...]) -> None:
        self._rng, self._edit, self._numbers = rng, edit, itertools.count()
        self._habits = habits
        self._may_undo = True

    def restarting(self) -> _Lines:
        self._may_undo = False  # a restart forgets the undos
        turn = [
            *_both("value = await flow.signal('a')", "await flow.step(got, run, 'a', value)"),
            *self._steps("-{value}"),
            *self._steps("-{value}"),
            *[("new", "await flow.step(mark, [value])")] * 4 * (self._edit == "add"),  # `flow.steps` grows faster
            *[("new", "if done == 11: unknown")] * (self._edit == "bug"),
            *_both("if (done := done + 1) == 12: return await flow.step(tally, run, done)"),
        ]
        head = f"while flow.steps < {self._rng.randint(12, 30)}:"
        return [("", head), *_indented(turn), ("", "await flow.restart(run, done)")]

    def body(self) -> _Lines:
        head, number = self.block(2, "", 1, 3), next(self._numbers)
        guard = [("new", f"if run: return {number}")] * (self._edit == "guard")
        return [*head, *guard, *self.block(2, "", 3, 4), *_both("if quotes: await flow.step(accept, run, quotes)")]

    def block(self, depth: int, turn: str, least: int = 1, most: int = 2, *, may_lose: bool = False) -> _Lines:
        count = self._rng.randint(least, most)
        return [line for _ in range(count) for line in self._statement(depth, turn, may_lose)]

    def _label(self, turn: str) -> str:
        return f"f's{next(self._numbers)}{turn}'"

    def _step(self, turn: str, detail: str = "Order(1)") -> str:
        label = self._label(turn)
        calls = [f"charge, run, {label}, {detail}, False", f"Payments.create, run, {label}"]
        if self._may_undo:
            calls += [f"charge, run, {label}, {detail}, True, undo=refund"] * 2
            calls += [f"hold, run, {label}, undo_before=refund"]
        return f"await flow.step({self._rng.choice(calls)})"

    def _steps(self, turn: str) -> _Lines:
        """Return a step, and perhaps an edit of it."""
        step, other = self._step(turn), self._step(turn)
        if "Payments" in step and self._edit != "reorder":
            other = step.replace("Payments", "Screenings")
        match self._edit if self._rng.random() < 0.6 else "none":
            case "add":
                return self._rng.sample([("new", other), ("", step)], 2)
            case "remove":
                return self._rng.sample([("old", other), ("", step)], 2)
            case "reorder":
                return [("old", other), ("", step), ("new", other)]
            case "argument":
                return [("old", step), ("new", step.replace("Order(1)", "Order(2)"))]
            case "rename" | "named":
                label = self._label(turn)
                forms = [f"charge_card, run, {label}, 0, False", f"charge_card, run, {label}, 0, False, 'EUR'"]
                new = f"{forms[0]}, name='charge'" if self._edit == "named" else self._rng.choice(forms)
                return [("old", f"await flow.step(charge, run, {label}, 0, False)"), ("new", f"await flow.step({new})")]
            case "captured":
                return self._quotes(turn, self._rng.choice(([1], [1, 0], [2, 0, 1])))
            case "kind":
                label = self._label(turn)
                ways = self._rng.choice([("step(pay", "child(pay"), ("child('pay'", "child('bill'")])
                old, new = (f"await flow.{it}, run, {label})" for it in self._rng.sample(ways, 2))
                return [("old", old), ("new", new)]
            case "twin":
                label, group = self._label(turn), next(self._numbers)
                draw = f"await flow.step(ticket, {group})"
                held = [f"t{group} = {draw}", "await flow.sleep(1)", f"note_ticket(run, {label}, t{group})"]
                held += ["await flow.sleep(2)", f"await flow.step(confirm, run, {label}, t{group})"]
                return [("new", draw), *_both(step) * self._rng.randint(0, 1), *_both(*held)]
        return _both(step)

    def _quotes(self, turn: str, new_order: list[int]) -> _Lines:
        """Return steps that differ only inside their callables. The workflow's last step uses one of their results.

        The old code calls the first two of three, and the new code those of `new_order`.
        """
        forms = ("Carrier(run, {}).quote", "quoter(run, {})", "functools.partial(quote_now, run, {})")
        form = self._rng.choice((*forms, "lambda label={}: quote_now(run, label)"))
        labels, name = [self._label(turn) for _ in range(3)], f"q{next(self._numbers)}"
        lines = []
        for build, order in (("old", [0, 1]), ("new", new_order)):
            lines += [(build, f"{name}_{it} = await flow.step({form.format(labels[it])})") for it in order]
        return [*lines, *_both(f"quotes[{labels[1]}] = {name}_1")]

    def _habit(self, kind: str, depth: int, turn: str, may_lose: bool) -> _Lines:
        rng, label = self._rng, self._label(turn)
        match kind:
            case "captured":
                return self._quotes(turn, [0, 1])
            case "unawaited":
                return _both(
                    f"asyncio.ensure_future(flow.step(settle, run, {label}))", f"await flow.step(owe, run, {label})"
                )
            case "timer":
                wait = rng.choice(("flow.signal('never')", "flow.sleep(1000)", f"flow.step(overrun, run, {label})"))
                limited = f"with contextlib.suppress(TimeoutError): await asyncio.wait_for({wait}, 1.5)"
                return _both(rng.choice((limited, limited, "await asyncio.sleep(1.5)")))
        body = self.block(max(depth - 1, 0), turn, may_lose=may_lose)
        if kind == "limit":
            return [("", "async with asyncio.timeout(1000):"), *_indented(body)]
        body = _indented([("", f"await flow.step(rent, run, {label})"), *body])
        return [("", "try:"), *body, *_both("finally:", f"    await flow.step(release, run, {label})")]

    def _statement(self, depth: int, turn: str, may_lose: bool) -> _Lines:
        """`may_lose` is set in a race, whose loser may have taken a signal without passing it on."""
        rng, name = self._rng, f"x{next(self._numbers)}"
        kinds = ["steps"] * 4 + ["sleep", "child", "mark"] + ["signal", "signal", "timed"] * (not may_lose)
        kinds += ["decline"] * (rng.random() < 0.4) + ["if", "loop", "gather", "race", "tree"] * bool(depth)
        # A lost race may cancel a step of a `finally` block, as asyncio does with any await there.
        kinds += [it for it in self._habits if it not in ("finally", "limit") or (depth and not may_lose)]
        signal = rng.choice(SIGNALS)
        match kind := rng.choice(kinds):
            case "steps":
                return self._steps(turn)
            case _ if kind in _HABITS:
                return self._habit(kind, depth, turn, may_lose)
            case "sleep":
                return _both(f"await flow.sleep({rng.randint(1, 3)})")
            case "child":
                return _both(f"await flow.child(part, run, {self._label(turn)}, undo=refund)")
            case "mark":
                return _both(f"await flow.step(mark, {name} := [])", self._step(turn, f"len({name})"))
            case "decline":
                return _both(f"await flow.step(decline, run, {self._label(turn)}, retries={rng.randint(0, 1)})")
            case "signal":
                return _both(f"await flow.step(got, run, '{signal}', await flow.signal('{signal}'))")
            case "timed":
                race = f"{name} = await flow.race(flow.signal('{signal}'), flow.sleep(1))"
                return _both(race, f"if {name}[0] == 0: await flow.step(got, run, '{signal}', {name}[1])")
            case "loop":
                body = self.block(depth - 1, f"{turn}-{{{name}}}", may_lose=may_lose)
                return [("", f"for {name} in range(2):"), *_indented(body)]
        one, two = (
            _indented(self.block(depth - 1, turn, may_lose=may_lose or kind in ("race", "tree"))) for _ in range(2)
        )
        if kind == "if":
            label = self._label(turn)
            test = f"if str(await flow.step(charge, run, {label}, 0, False, name='if-' + {label})) < '8':"
            return [("", test), *one, ("", "else:"), *two]
        # A branch can outlive its turn of a loop, and must keep that turn's labels.
        bound = ", ".join(f"{it}={it}" for it in re.findall(r"\w+", turn))
        branches = [("", f"async def {name}a({bound}):"), *one, ("", f"async def {name}b({bound}):"), *two]
        if kind == "tree":
            composed = f"({name} := Composed(flow, {rng.randrange(10**6)}, {name}a, {name}b))"
            return [*branches, ("", f"await {composed}.main({name}.tree)")]
        if kind == "gather":
            return [*branches, ("", f"await asyncio.gather({name}a(), {name}b())")]
        return [*branches, *_both(f"{name} = await flow.race({name}a(), {name}b())", self._step(turn, f"{name}[0]"))]
