"""`soak mesh`: the share of calls that reach a live, capable instance while nodes join, leave, die and hang.

Each node is a process of this machine. Half of the service's instances have the capability `gpu`, and every call
requires it. One kind of call is never retried, and shows the quality of routing. The other kind is idempotent, and is
retried.
"""

import dataclasses
import itertools
import random
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from fdn.testing import NodeProcess, ProcessCluster
from tools.runs import NONE, SOME, RunParser, Targets, at_least, below, report

__all__ = ("MeshPlan", "measure_mesh", "run", "verdict")

_APPS: Final = {"able": "tools.soaks.mesh_app:able", "plain": "tools.soaks.mesh_app:plain"}
_FAILURES_SHOWN: Final = 30  # of each kind
_ANSWER_S: Final = 30.0  # for calls that are still in flight after the last one was sent


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MeshPlan:
    """The parameters of one run.

    Attributes:
        calls: The number of calls of each kind.
        rate: Calls a second of each kind.
        nodes: The number of nodes that offer the service; half of them have the capability.
        every_s: Seconds between two faults.
        hang_s: Seconds for which a process that hangs is stopped.
        balance: The load balancing, as in `fdn.Policy`.
        patience_s: The timeout of each call. Each attempt of an idempotent call gets half a second.
        seed: Selects the victims.
    """

    calls: int = 10_000
    rate: float = 100.0
    nodes: int = 8
    every_s: float = 3.0
    hang_s: float = 3.0
    balance: str = "least-loaded"
    patience_s: float = 5.0
    seed: int = 0


verdict: Final = Targets(
    {"calls": SOME, "faults": SOME, "routed_well": at_least(0.99), "idempotent_failed": below(0.001), "by_unable": NONE}
)


def run(arguments: Sequence[str]) -> int:
    """Print the figures. Returns 1 if under 99 % were routed well, or 0.1 % of the idempotent calls failed."""
    parser = RunParser("soak mesh", __doc__)
    parser.option("--calls", 10_000, "of each kind", least=1)
    parser.option("--rate", 100.0, "calls of each kind a second")
    parser.option("--nodes", 8, "that offer the work")
    parser.option("--every", 3.0, "seconds between two faults")
    parser.option("--hang", 3.0, "seconds for which a node is stopped")
    parser.option("--balance", "least-loaded", "the load balancing")
    parser.option("--seed", 0, "selects the victims")
    options = parser.parse_args(arguments)
    plan = MeshPlan(
        calls=options.calls,
        rate=options.rate,
        nodes=options.nodes,
        every_s=options.every,
        hang_s=options.hang,
        balance=options.balance,
        seed=options.seed,
    )
    result = measure_mesh(plan)
    return report(options.json, result, verdict(result))


def measure_mesh(plan: MeshPlan) -> dict[str, Any]:
    """Carry out the plan.

    Returns:
        `faults` by kind; `routed_well`, the share of unretried calls that a capable instance answered;
        `idempotent_failed`, the share of idempotent calls that failed despite retries; `by_unable`, replies from nodes
        without the capability; and the first `failures` of both kinds, each with the last fault before it.
    """
    with ProcessCluster(seed=plan.seed) as cluster:
        (caller,) = cluster(1, app="tools.soaks.mesh_app:caller", names=["caller"])
        world = _World(cluster, plan)
        with caller.client(60.0) as client:
            wanted = {"count": plan.calls, "rate": plan.rate, "match": "gpu", "balance": plan.balance}
            client.call("caller.begin", wanted | {"patience_s": plan.patience_s})
            while client.call("caller.done") < 2 * plan.calls:
                if time.monotonic() > world.ends_at + _ANSWER_S + plan.patience_s:
                    raise AssertionError("calls are under way for ever")
                world.go_on()
            outcome = client.call("caller.outcome")
    return _account(outcome, world, plan)


class _World:
    """The nodes that offer the service, and the faults that are injected into them."""

    def __init__(self, cluster: ProcessCluster, plan: MeshPlan) -> None:
        self._cluster = cluster
        self._plan = plan
        self._rng = random.Random(plan.seed)
        self._number = 0
        self._kinds = itertools.cycle(("hang", "kill", "leave"))  # first the fault that needs no new process
        self._nodes: dict[str, list[NodeProcess]] = {kind: [] for kind in _APPS}
        self.able: set[str] = set()
        self.faults: list[tuple[float, str, str]] = []
        for kind in _APPS:
            for _ in range(plan.nodes // 2):
                self._join(kind)
        self.faults.clear()
        self.ends_at = time.monotonic() + plan.calls / plan.rate
        self._due_at = time.monotonic() + plan.every_s

    def go_on(self) -> None:
        """Inject the next fault if it is due and calls are still being sent. Otherwise sleep briefly."""
        now = time.monotonic()
        if now < self._due_at or now > self.ends_at:
            time.sleep(0.05)
            return
        kind = self._rng.choice(("able", "able", "plain"))
        victim = self._rng.choice(self._nodes[kind])
        fault = next(self._kinds)
        self._note(fault, victim.name)
        if fault == "hang":
            victim.pause()
            time.sleep(self._plan.hang_s)
            victim.resume()
        else:
            self._nodes[kind].remove(victim)
            victim.kill() if fault == "kill" else victim.stop()
            self._join(kind)
        self._due_at = time.monotonic() + self._plan.every_s

    def _join(self, kind: str) -> None:
        self._number += 1
        name = f"{kind}-{self._number}"
        if kind == "able":
            self.able.add(name)
        self._note("join", name)
        self._nodes[kind] += self._cluster(1, app=_APPS[kind], names=[name])

    def _note(self, fault: str, node: str) -> None:
        self.faults.append((time.time(), fault, node))


def _account(outcome: Mapping[str, Any], world: _World, plan: MeshPlan) -> dict[str, Any]:
    by_able = {
        kind: sum(count for who, count in it["answered"].items() if who in world.able) for kind, it in outcome.items()
    }
    answered = {kind: sum(it["answered"].values()) for kind, it in outcome.items()}

    def after(at: float) -> str:
        before = [f"{at - when:.1f} s after {fault} of {node}" for when, fault, node in world.faults if when <= at]
        return before[-1] if before else ""

    return {
        "calls": 2 * plan.calls,
        "balance": plan.balance,
        "faults": dict(Counter(fault for _, fault, _ in world.faults)),
        "routed_well": by_able["once"] / plan.calls,
        "idempotent_failed": len(outcome["again"]["failed"]) / plan.calls,
        "by_unable": sum(answered.values()) - sum(by_able.values()),
        "failures": {
            kind: [
                {
                    "error": failure["error"],
                    "took_s": round(failure["took_s"], 2),
                    "when": after(failure["at"] + failure["took_s"]),
                }
                for failure in it["failed"][:_FAILURES_SHOWN]
            ]
            for kind, it in outcome.items()
        },
    }
