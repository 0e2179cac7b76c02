"""Each drill of `sim cluster` alone, so that a planted bug can name the drill that provokes it."""

import pytest

from fdn.scopes.context import clock_var
from fdn.testing.clock import VirtualLoop
from fdn.testing.trials import repeatable
from tools.sim.cluster.log_watch import watching_logs
from tools.sim.cluster.run import WORKLOADS
from tools.sim.cluster.workloads._drills import Drills
from tools.sim.cluster.world import World

DRAWS = range(2)  # of a drill's roles and latencies
DRILLS = {drill: kind for kind in WORKLOADS.values() if issubclass(kind, Drills) for drill in kind.DRILLS}


def violations_of(kind, seed, folder):
    async def play():
        clock_var.set(loop.time)
        drills = kind(world)
        async with drills.cluster:
            await drills.play()

    loop = VirtualLoop()
    world = World(seed, folder, 0, 0, loop, lambda loop: 0.0)
    try:
        with repeatable(seed), watching_logs(world):
            loop.run_until_complete(play())
    finally:
        loop.close()
    return world.violations


@pytest.mark.long  # `test_each_drill_holds` plays them in the suite
@pytest.mark.parametrize("drill", DRILLS)
def test_no_promise_breaks_when(drill, tmp_path):
    kind = DRILLS[drill]
    for draw in DRAWS:
        violations = violations_of(kind, draw * len(kind.DRILLS) + kind.DRILLS.index(drill), tmp_path)
        assert not violations, violations[0]
