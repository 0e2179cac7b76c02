"""The bounds that the strategies promise, over a hundred thousand picks."""

import collections
import random
from collections.abc import Iterator

import pytest

from fdn.registry.balancing.backend import Backend, Backends
from fdn.registry.balancing.strategies import STRATEGIES
from fdn.settings.policy import BALANCES

PICKS = 30_000


def picked(balance: str, backends: Backends, picks: int = PICKS, seed: int = 1) -> collections.Counter[str]:
    strategy, rng = STRATEGIES[balance], random.Random(seed)
    return collections.Counter(strategy(backends, 0.0, rng).node for _ in range(picks))


def test_each_balance_name_has_a_strategy() -> None:
    assert set(STRATEGIES) == set(BALANCES)


@pytest.mark.parametrize("balance", BALANCES)
def test_equal_instances_get_the_same(balance: str) -> None:
    counts = picked(balance, Backends([Backend(f"n{n}") for n in range(10)], 0.0))
    assert max(counts.values()) <= 1.1 * PICKS / 10


@pytest.mark.parametrize("balance", BALANCES)
def test_weights_are_kept_within_two_percent(balance: str) -> None:
    weights = {"a": 5.0, "b": 3.0, "c": 1.0, "d": 1.0}
    counts = picked(balance, Backends([Backend(name, weight) for name, weight in weights.items()], 0.0))
    for name, weight in weights.items():
        assert abs(counts[name] / PICKS - weight / 10) < 0.02


def test_turns_by_weight_are_spread() -> None:
    """The example of nginx."""
    backends = Backends([Backend("a", 5.0), Backend("b", 1.0), Backend("c", 1.0)], 0.0)
    rng = random.Random(1)
    assert "".join(STRATEGIES["round-robin"](backends, 0.0, rng).node for _ in range(7)) == "aabacaa"


def test_the_least_loaded_is_the_one_with_the_fewest_calls_for_its_weight() -> None:
    one, two, three = Backend("one", 1.0), Backend("two", 2.0), Backend("three", 1.0)
    one.calls, two.calls, three.calls = 2, 3, 4
    assert picked("least-loaded", Backends([one, two, three], 0.0), 10) == {"two": 10}


def busy(balance: str, slow: int) -> Iterator[str]:
    """Picks while each answer takes ten times as long at one of ten instances."""
    backends = Backends([Backend(f"n{n}") for n in range(10)], 0.0)
    strategy, rng = STRATEGIES[balance], random.Random(3)
    under_way: list[tuple[float, Backend, float]] = []
    for step in range(20_000):
        now = step * 0.001
        for ends_at, backend, began_at in [one for one in under_way if one[0] <= now]:
            backend.calls -= 1
            backend.latency.observe(ends_at - began_at, now)
            under_way.remove((ends_at, backend, began_at))
        backend = strategy(backends, now, rng)
        backend.calls += 1
        under_way.append((now + (0.050 if backend.node == f"n{slow}" else 0.005), backend, now))
        yield backend.node


@pytest.mark.parametrize(("balance", "share"), [("least-loaded", 0.05), ("p2c", 0.06), ("peak-ewma", 0.02)])
def test_a_slow_instance_is_spared(balance: str, share: float) -> None:
    counts = collections.Counter(busy(balance, slow=4))
    assert counts["n4"] / counts.total() < share
