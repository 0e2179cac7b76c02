"""Draws the shape and the steps of a restore. Each step is the method of that name in `RestoreStory`."""

import random
from collections.abc import Iterator
from typing import Final

from fdn.testing.nemesis import PlannedFault
from tools.sim.cluster.shapes import Shape

__all__ = ("NEEDED", "RESTORE", "draw_restore_shape", "draw_steps")

RESTORE: Final = "restore"
NEEDED: Final = ("copy", RESTORE, "start", "repair", "judge")  # shrinking leaves only the other steps out
_STATE_NODES: Final = {2: 1, 3: 16, 4: 1, 5: 2}  # with the weight of each
_CHANGES: Final = {"write": 2, "election": 4, "failover": 2, "compaction": 1, "wait": 1}
# around the timeouts for silent and lost replicas
_WAITS_S: Final = {0.02: 3, 0.3: 4, 1.5: 4, 5.0: 3, 18.0: 0.7, 40.0: 0.2}


def draw_restore_shape(seed: int, state_nodes: int | None) -> Shape:
    """Return a seed's shape, with the given number of state nodes if there is one."""
    rng = random.Random(f"{seed} shape of a restore")
    drawn = rng.choices([*_STATE_NODES], [*_STATE_NODES.values()])[0]
    count = state_nodes or drawn
    return Shape(
        state_nodes=count,
        workers=int(rng.random() < 0.25),
        clients=1,
        has_expect=True,
        workers_store=False,
        is_slow=rng.random() < 0.85,
        has_learners=count > 3 and rng.random() < 0.4,
        witness="n3" if count == 3 and rng.random() < 0.06 else "",
    )


def draw_steps(seed: int, state_nodes: int) -> list[PlannedFault]:
    """Return a seed's steps. Each step begins when the one before has ended."""
    rng = random.Random(f"{seed} restore")
    kinds = [*_one_restore(rng, state_nodes, is_last=False)] if rng.random() < 0.15 else []
    kinds += _one_restore(rng, state_nodes, is_last=True)
    waits_s = rng.choices([*_WAITS_S], [*_WAITS_S.values()], k=len(kinds))
    return [
        PlannedFault(number=number, kind=kind, at_s=0, for_s=wait_s * rng.uniform(0.7, 1.3), seed=rng.getrandbits(64))
        for number, (kind, wait_s) in enumerate(zip(kinds, waits_s, strict=True))
    ]


def _one_restore(rng: random.Random, nodes: int, *, is_last: bool) -> Iterator[str]:
    def changes(*counts: int) -> list[str]:
        return rng.choices([*_CHANGES], [*_CHANGES.values()], k=rng.choice(counts))

    majority = nodes // 2 + 1
    restored = nodes if rng.random() < 0.7 else rng.randint(majority, nodes)
    # The nodes notice copies of different ages at once. Only a majority of equal copies begins a second history.
    equal = majority if rng.random() < 0.7 else 1
    yield from ["wrong_clock"] * (nodes > 2 and rng.random() < 0.1)  # the right clocks stay a majority
    yield from changes(0, 0, 1)
    for copied in range(1, restored + 1):
        yield "copy"
        if equal <= copied < nodes:
            yield from changes(0, 1, 1, 2, 3)
            yield from ["write"] * (rng.random() < 0.7)
    yield RESTORE
    for started in range(1, nodes):
        yield "start"
        yield from ["wait"] * (rng.random() < 0.4)
        if started >= majority and rng.random() < 0.85:
            yield "write"
            yield from changes(0, 0, 1, 2)
    is_given_up = nodes > 1 and rng.random() < 0.3
    if is_given_up:
        yield "repair"
    if not (is_given_up and is_last and rng.random() < 0.5):
        yield from ["outage"] * (rng.random() < 0.35)
        yield "start"
        yield from changes(0, 0, 1)
        yield "repair"
    yield from rng.sample(("every_leader", "failover"), 2)
    yield "judge"
