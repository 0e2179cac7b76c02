"""The healer's experiment on a model of a service, among troubles that come and go."""

import asyncio
import collections
import itertools
import random

import pytest

from fdn.services.config.canary_analysis import CallSample
from fdn.services.healing.experiment import CallGauge, RemedyExperiment, Unproven
from fdn.services.healing.settings import HealingSettings
from fdn.testing import virtual


async def convicted(seed, nodes, fails, suspects=(1,), per_s=3.0):
    """Return the suspects that stay back. `fails` takes the time, a node, its releases, and the switches so far."""
    rng, clock = random.Random(seed), asyncio.get_running_loop().time
    began, names = clock(), tuple(f"n{it}" for it in range(nodes))
    totals = {name: CallSample() for name in names}
    running = dict.fromkeys(names, frozenset(suspects))
    next_s, switches = 0.0, []

    async def read():
        nonlocal next_s
        while next_s < clock() - began:
            name = rng.choice(names)
            totals[name].seconds.add(0.01)
            totals[name].errors += rng.random() < fails(next_s, name, running[name], len(switches))
            next_s += rng.expovariate(per_s * nodes)
        return {(name, ""): {"in pay": CallSample(it.errors, it.seconds.copy())} for name, it in totals.items()}

    async def switch(taken, chosen):
        await read()
        switches.append(taken)
        running.update({it: frozenset(suspects) - {*(taken if it in chosen or not chosen else ())} for it in names})

    experiment = RemedyExperiment([CallGauge("pay", ("in",), names)], read, switch, HealingSettings(), rng)
    try:
        if await experiment.measure_baseline():
            await experiment.prove(dict.fromkeys(suspects, 2))
            return tuple(experiment.suspects)
    except Unproven:
        pass
    return ()


def flapping(seed):
    """Return a trouble with a period of 2 to 30 s. It hits all nodes together, or each at its own times."""
    rng = random.Random(f"trouble {seed}")
    period_s, duty, share = rng.uniform(2, 30), rng.uniform(0.1, 0.9), rng.choice((1.0, 0.4))
    shift_s = collections.defaultdict((lambda: rng.uniform(0, period_s)) if seed % 2 else float)
    return lambda at_s, node, *_: share * ((at_s + shift_s[node]) % period_s < duty * period_s)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize(
    "trouble",
    [
        flapping,
        lambda seed: lambda at_s, node, running, switches: 0.3,
        lambda seed: lambda at_s, node, running, switches: switches < 1,  # ends exactly with the first switch
        lambda seed: lambda at_s, node, running, switches: switches in (0, 2),  # and returns with the second
        lambda seed: lambda at_s, node, running, switches: at_s < 2 + 3 * int(node[1]),  # ends node by node
    ],
)
@virtual
async def test_no_trouble_convicts_a_good_release(trouble, nodes):
    assert not any([await convicted(seed, nodes, trouble(seed)) for seed in range(20)])


@pytest.mark.parametrize(("nodes", "guilty"), [*itertools.product([1, 3], [(3,), (1,), (3, 1)])])
@virtual
async def test_only_the_guilty_releases_stay_back(nodes, guilty):
    def fails(at_s, node, running, switches):
        return 0.02 if running.isdisjoint(guilty) else 0.9

    assert {await convicted(seed, nodes, fails, (3, 2, 1)) for seed in range(5)} == {guilty}


@virtual
async def test_a_suspect_that_did_not_help_alone_is_the_first_to_return():
    ran = {}

    def fails(at_s, node, running, switches):
        ran[switches] = set(running)
        return float(3 in running)

    assert await convicted(0, 1, fails, (1, 3, 2)) == (3,)
    assert [ran[it] for it in (1, 2, 3)] == [{2, 3}, set(), {1}]


@virtual
async def test_a_trouble_that_ends_during_the_first_count_gets_no_switch():
    seen = set()

    def fails(at_s, node, running, switches):
        seen.add(switches)
        return 0.0 if at_s > 1.9 else float(next(calls) < 5)

    for seed in range(10):
        calls = itertools.count()
        assert await convicted(seed, 1, fails, per_s=10.0) == ()
    assert seen == {0}


@virtual
async def test_a_release_with_rare_failures_is_not_taken_for_an_ended_trouble():
    found = [await convicted(seed, 1, lambda at_s, node, running, _: 0.2 * bool(running)) for seed in range(40)]
    assert found.count((1,)) >= 30
