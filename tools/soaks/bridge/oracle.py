"""Runs the same programs twice, connected directly and through two bridges, and compares what has arrived."""

import asyncio
import dataclasses
import json
import random
import subprocess
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from fdn.hosting.processes.ports import free_port
from fdn.testing import ProcessCluster
from fdn.testing.node_process import first_line
from tools.runs import say
from tools.soaks.bridge.patterns import PATTERNS
from tools.soaks.bridge.stage import Link, Plan, difference, new_links, play

__all__ = ("compare",)

_STALL_S: Final = 15.0
_NOTICE_S: Final = 1.0  # in which the bridges and the programs connect again after a fault
_CALLER: Final = "call=NAME retries=5 timeout=1m"
# The typed sockets for a pattern's connecting and binding programs. Every other pattern needs a tunnel.
_TYPED: Final = {
    "request_reply": (f"req {_CALLER}", "rep serve=NAME"),
    "lazy_pirate": (f"req {_CALLER}", "rep serve=NAME"),
    "first_reply": (f"dealer {_CALLER}", "router serve=NAME envelope=none"),
    "pipeline": ("pull subscribe=NAME queue=workers", "push publish=NAME timeout=1m"),
    "publish_subscribe": ("sub", "pub"),
}
_TUNNEL: Final = ("tunnel call=NAME", "tunnel serve=NAME")
_DISTURBED: Final = ("lazy_pirate", "paranoid_pirate", "pipeline", "publish_subscribe")
# Consecutive seeds take these in turn, so that a short run has each of them.
_TURNS: Final = (*((it, "typed") for it in (*_TYPED, "pipeline", "pipeline")), *((it, "tunnel") for it in PATTERNS))


class _Case(NamedTuple):
    seed: int
    pattern: str
    mode: str
    plan: Plan
    victim: str  # `node`, `bridge` or empty
    side: int  # of the victim: 0 is the side of the connecting programs


def _draw(seed: int) -> _Case:
    rng = random.Random(seed)
    pattern, mode = _TURNS[seed % len(_TURNS)]
    plan = Plan(
        late=rng.choice(("", "bind", "connect")),
        is_flipped=pattern == "pipeline" and rng.random() < 0.5,
        restarts=rng.random() < 0.5,
        is_slow=rng.random() < 0.5,
        replies=rng.randint(1, 3),
        has_heartbeats=rng.random() < 0.5,
    )
    victim = rng.choice(("", "node", "bridge")) if pattern in _DISTURBED else ""
    return _Case(seed, pattern, mode, plan, victim, rng.randrange(2))


def compare(seeds: Iterable[int], folder: Path | None) -> list[dict[str, Any]]:
    """Return one row for each seed."""
    with ProcessCluster(folder) as cluster:
        cluster.start(3, "--bind", f"tcp://127.0.0.1:{free_port(12)}+")  # a restarted node finds its former ports free
        return [_compare(cluster, _draw(seed)) for seed in seeds]


def _compare(cluster: ProcessCluster, case: _Case) -> dict[str, Any]:
    pattern = PATTERNS[case.pattern]
    direct, has_ended = asyncio.run(play(pattern, case.plan, new_links(is_direct=True), _STALL_S))
    if not has_ended:
        raise SystemExit(f"seed {case.seed}: the programs stall without a bridge: {case}")
    links = new_links(is_direct=False)
    bridges = [_Bridge(cluster, case, side, links) for side in range(2)]

    def fault() -> None:
        if case.victim == "node":
            cluster[case.side].kill()
            cluster[case.side].start()
            cluster.settle()
        elif case.victim:
            bridges[case.side].kill()
            bridges[case.side].start()
        time.sleep(_NOTICE_S if case.victim else 0)

    try:
        has_started = all(it.start() for it in bridges)
        bridged, has_ended = (
            asyncio.run(play(pattern, case.plan, links, _STALL_S, fault)) if has_started else ({}, False)
        )
    finally:
        reports = [row for bridge in bridges for row in bridge.stop()]
    found = difference(direct, bridged)
    row = {
        "seed": case.seed,
        "pattern": case.pattern,
        "mode": case.mode,
        "victim": case.victim,
        "arrived": sum(map(len, direct.values())),
        **found._asdict(),
        "hung": int(not has_ended),
        "miscounted": sum(not _adds_up(it) for it in reports),
    }
    if any(found) or not has_ended:
        cause = dataclasses.asdict(case.plan) if has_started else "a bridge has not started"
        say(f"worse than direct: {row}, {cause}; replay: python3 -m tools soak bridge --seed {case.seed}")
    return row


def _adds_up(counts: dict[str, int]) -> bool:
    return counts["received"] == sum(counts.get(it, 0) for it in ("sent", "refused", "dropped", "unknown"))


class _Bridge:
    """The bridge of the connecting programs (side 0) or of the binding programs, at a node of its own."""

    def __init__(self, cluster: ProcessCluster, case: _Case, side: int, links: Sequence[Link]) -> None:
        self._cluster = cluster
        self._log = cluster.folder / f"seed-{case.seed}-side-{side}.log"
        self._process: subprocess.Popen[str] | None = None
        self._words = ["--join", ",".join(cluster[it].endpoint for it in (side, 2))]
        is_typed = case.mode == "typed"
        line = _TYPED[case.pattern][side ^ case.plan.is_flipped] if is_typed else _TUNNEL[side]
        for number, link in enumerate(links[:1] if is_typed else links):
            kind, *options = line.replace("NAME", f"seed{case.seed}-{number}").split()
            options.append(f"connect={link.bound}" if side else f"bind={link.dialled}")
            options += ["heartbeat=1s"] * (case.plan.has_heartbeats and kind in ("req", "dealer", "rep", "router"))
            self._words += f"--{kind}", " ".join(options)

    def start(self) -> bool:
        environment = {"FDN_CLUSTER": self._cluster.name}
        self._process = self._cluster.spawn("bridge", "--json", *self._words, errors=self._log, environment=environment)
        return bool(first_line(self._process))

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()

    def stop(self) -> list[dict[str, int]]:
        """Return the counts of each socket."""
        if not self._process:
            return []
        self._process.terminate()
        line = first_line(self._process)
        self._process.wait(_STALL_S)
        return [*json.loads(line)["sockets"]] if line else []
