import random

from fdn.registry.own_instances import QuantisedLoad


def told(measured: list[float]) -> list[int]:
    load = QuantisedLoad()
    return [load.published for value in measured if load.update(value)]


def test_reported_load_follows_in_steps():
    steps = told([1.0] * 20 + [0.0] * 20)
    assert steps[0] == 4
    assert max(steps) == 10
    assert steps[-1] == 0
    assert len(steps) <= 10


def test_noise_is_not_reported():
    rng = random.Random(1)
    assert len(told([rng.uniform(0.4, 0.6) for _ in range(1000)])) <= 3


def test_more_than_full_is_full():
    assert told([50.0] * 10)[-1] == 10
