"""The features of `sim options`, the options of a name, and equal values in different spellings."""

import dataclasses
import random
from collections.abc import Collection
from typing import Any, Final

from tools.sim.options.model import Declared

__all__ = (
    "BODY",
    "FEATURES",
    "KINDS",
    "OFF_TICK_S",
    "TICK_S",
    "Account",
    "Kind",
    "draw_options",
    "features_of",
    "keywords_of",
)

TICK_S: Final = 1.0  # every duration is a multiple, so that only timers of one order can fall due together
BODY: Final = "b" * 20_000  # the arguments become a file, of which the leader has an outline
OFF_TICK_S: Final = 0.2503  # of an expiry: no chain of expiries ends exactly when a schedule falls due
_DECLARED: Final = (
    "slots priority retries keep concurrency rate shared per_concurrency key_rate ordered fair unique debounce expires "
    "every header_key"
)
_SUBMITTED: Final = "id after at own_priority own_unique own_debounce own_expires headers large stub name group"
_ORDERS: Final = (
    "cancel cancel_all retry retry_all retry_group pause schedule unschedule forget outage failover rollout "
    "no_retry retry_after successor blackout"
)
FEATURES: Final = tuple(f"{_DECLARED} {_SUBMITTED} {_ORDERS}".split())


@dataclasses.dataclass
class Account:
    """A key with fields."""

    user: str
    region: int = 0


@dataclasses.dataclass(frozen=True)
class Kind:
    """A type of the parameter `key`.

    Attributes:
        values: For each key, what the function gets, and then further spellings that a submitter may use.
    """

    annotation: Any
    values: tuple[tuple[Any, ...], ...]


KINDS: Final = (
    Kind(str, (("ann",), ("bob",), ("eve",))),
    Kind(str, (("a" * 1100,), ("b" * 1100,), ("c" * 21_000,), ("d" * 21_000,))),
    Kind(float, ((1.0, 1), (2.0, 2), (2.5,))),
    Kind(Any, ((1,), (1.0,), ("1",))),
    Kind(set[int], (({0, 8}, [0, 8], [8, 0], [8, 0, 8]), ({1}, [1]))),
    Kind(list[int], (([1, 2], (1, 2)), ([2, 1],))),
    Kind(dict[str, float], (({"b": 1.0, "a": 2.0}, {"a": 2, "b": 1}), ({"a": 1.0, "b": 2.0}, {"b": 2, "a": 1.0}))),
    Kind(Account, ((Account("ann"), {"user": "ann"}, {"region": 0, "user": "ann"}), (Account("ann", 1),))),
)


def draw_options(rng: random.Random, features: Collection[str]) -> Declared:
    """Return valid options, each with one of the seed's features."""

    def some(feature: str, *values: Any, otherwise: Any = 0) -> Any:
        return rng.choice(values) if feature in features and rng.random() < 0.7 else otherwise

    has_header = bool(some("header_key", True))
    ordered, fair = some("ordered", True, otherwise=False), some("fair", True, otherwise=False)
    key_rate = some("key_rate", TICK_S, 3 * TICK_S, 3600.0)
    per_concurrency = some("per_concurrency", 1, 2)
    has_key = ordered or fair or key_rate or per_concurrency
    concurrency = per_concurrency or some("concurrency", 1, 2, 3)
    rate = some("rate", TICK_S, 2 * TICK_S, 3600.0)
    unique = some("unique", (), ("key",), ("key",), otherwise=None)
    return Declared(
        slots=some("slots", 1, 2, otherwise=100),
        priority=some("priority", -1, 5),
        retries=some("retries", 1, 2),
        backoff=rng.choice((0.0, TICK_S, 4 * TICK_S)),
        keep=some("keep", TICK_S + 0.5, 4 * TICK_S + 0.5, otherwise=86_400.0),
        concurrency=min(concurrency, 1) if ordered else concurrency,
        rate=rate,
        shared=some("shared", "gateway", otherwise="") if rate or (concurrency and not has_key) else "",
        per=rng.choice(("key", "tenant") if has_header else ("key",)) if has_key else "",
        key_rate=key_rate,
        ordered=ordered,
        fair=fair,
        unique=(*unique, "tenant") if unique is not None and has_header else unique,
        debounce=some("debounce", 0.0, 0.4 * TICK_S, TICK_S, otherwise=None),
        expires=some("expires", TICK_S + OFF_TICK_S, 5 * TICK_S + OFF_TICK_S, otherwise=None),
        every=some("every", 2 * TICK_S, 5 * TICK_S),
    )


def features_of(options: Declared) -> set[str]:
    """Return the features that options use."""
    found = {it.name for it in dataclasses.fields(options) if getattr(options, it.name) != it.default}
    if options.per and options.concurrency:
        found = found - {"concurrency"} | {"per_concurrency"}
    if "tenant" in (options.per, *(options.unique or ())):
        found.add("header_key")
    return found.intersection(FEATURES)


def keywords_of(options: Declared) -> dict[str, Any]:
    """Return the keywords of `@app.task`."""
    parts = {"key": "key", "tenant": "header:tenant", "": ""}
    return dataclasses.asdict(options) | {
        "concurrency": options.concurrency or None,
        "rate": f"1/{options.rate:g}s" if options.rate else None,
        "key_rate": f"1/{options.key_rate:g}s" if options.key_rate else None,
        "per": parts[options.per],
        "unique": options.unique is not None and ([parts[it] for it in options.unique] or True),
        "every": options.every or None,
        "no_retry": KeyError,
    }
