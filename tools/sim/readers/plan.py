"""What a seed of `sim readers` draws. The draws do not depend on the class that reads."""

import dataclasses
import math
import random
from typing import Any, Final

__all__ = ("ENDINGS", "SOURCES", "TRIES", "Plan", "draw_plan")

SOURCES: Final = ("events", "durable", "jobs")
TRIES: Final = 6  # the first run and the default retries
ENDINGS: Final = {
    "finish": "the readers get every event, and then another task closes the subscription",
    "shutdown": "the node or client closes",
    "crash": "the node or client dies",
    "reset": "its connections are reset, and the readers go on",
    "close": "another task closes the subscription",
    "drain": "another task drains the subscription",
    "own_close": "a reader closes the subscription during its work",
    "raise": "an exception ends a reader, and leaves the subscription's block",
    "leave": "a `break` or a caught exception ends a reader, and the subscription's block ends cleanly",
    "cancel": "the readers are cancelled; a thread gets an exception like `KeyboardInterrupt`",
}
_OF_SUBSCRIPTIONS: Final = ("close", "drain", "own_close")
_OF_ITERATORS: Final = ("raise", "leave", "cancel")
_HANDLER_TIMEOUT_S: Final = 0.3


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """One program and its events, which are numbered from 0.

    Attributes:
        keys: The key of each event.
        misses: For each event, the number of deliveries that end without its work. It is infinite for poison.
        backlog: The number of events that are published before an iterator's first read.
        handler: The options of the handler, or None for iterators.
        readers: The number of tasks or threads that share the iterator.
        ending: A key of `ENDINGS`.
        ends_after: The number of deliveries before the ending.
        has_rival: Whether the successor joins before the ending.
    """

    source: str
    seed: int
    keys: tuple[str, ...]
    misses: tuple[float, ...]
    backlog: int
    handler: dict[str, Any] | None
    readers: int
    ending: str
    ends_after: int
    has_rival: bool


def draw_plan(source: str, seed: int) -> Plan:
    """Return the plan of a seed."""
    rng = random.Random(f"{source} {seed}")
    count = rng.randint(3, 5 if source == "jobs" else 8)  # a job costs several writes of consensus
    misses: list[float] = [*rng.choices((0, 1, 2), (6, 2, 1), k=count)]
    if rng.random() < 0.15:
        misses[rng.randrange(count)] = math.inf
    handler: dict[str, Any] | None = None
    if source != "jobs" and rng.random() < 0.25:
        handler = {"concurrency": rng.choice((1, 3))}
        if handler["concurrency"] > 1 and rng.random() < 0.7:
            handler["ordered_by"] = "customer"
        if rng.random() < 0.3:
            handler["handler_timeout"] = _HANDLER_TIMEOUT_S
    unfit = _OF_SUBSCRIPTIONS if source == "jobs" else _OF_ITERATORS if handler else ()
    ending = rng.choice([it for it in (*ENDINGS, "finish", "crash") if it not in unfit])
    return Plan(
        source=source,
        seed=seed,
        keys=tuple(rng.choices("abc", k=count)),
        misses=tuple(misses),
        backlog=rng.choice((0, count // 2, count, count)),
        handler=handler,
        readers=0 if handler else rng.choice((1, 1, 2, 3)),
        ending=ending,
        ends_after=rng.randrange(count),
        has_rival=ending != "finish" and rng.random() < 0.3,
    )
