"""Scenario `founding`: under crashes, freezes and partitions, a cluster never has two consensus groups.

The decisions come from the product's `FoundingRule`. Membership is a model: nodes send their record to their seeds and
known peers once per redial pause, and adopt the first cluster id that they hear. The seed of a run picks a deployment.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any, Final

from fdn.coordination.founding.rule import FoundingRule, obstacle_to_founding
from fdn.runtime.membership.joining import VACANT
from fdn.runtime.membership.view import Member, Standing
from fdn.settings import ConsensusSettings, Settings
from tools.sim.faults import Crash, Cut, Fault, Pause, unleash
from tools.sim.process import Process
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("FOUNDING", "TWO_GROUPS")

TWO_GROUPS: Final = "two groups"
_FAULTS_S: Final = 40.0  # faults begin within this time
_FAULT_MAX_S: Final = 25.0  # far longer than a seed waits for survivors
_WAIT_S: Final = _FAULTS_S + _FAULT_MAX_S  # a partition that outlasts the wait for silent addresses may give two groups
_CALM_S: Final = 15.0
_DEAD_S: Final = 3.0
_TICK_S: Final = 0.25


@dataclasses.dataclass(frozen=True, slots=True)
class _Deployment:
    name: str
    one_host: bool = False
    durable: bool = False
    lists_all: bool = False  # `join` names every node, not only the first
    expects: bool = False
    surplus: int = 0  # further nodes with the same settings
    lists_surplus: bool = False
    dead: int = 0  # further addresses in `join`, at which no node ever starts
    dead_refuse: bool = False
    first_joins: bool = True
    shows_joiners: bool = True  # False: only the wait protects, so the plan has no long freezes
    begins: bool = True


_DEPLOYMENTS: Final = (
    _Deployment("loopback", one_host=True),
    _Deployment("loopback with data_dir", one_host=True, durable=True),
    _Deployment("loopback, first node without join", one_host=True, first_joins=False),
    _Deployment("loopback without joiner marks", one_host=True, shows_joiners=False),
    _Deployment("hosts with data_dir", durable=True),
    _Deployment("hosts without data_dir", begins=False),
    _Deployment("address list", durable=True, lists_all=True, begins=False),
    _Deployment("address list with expect", durable=True, lists_all=True, expects=True),
    _Deployment("expect on more nodes than the list names", durable=True, lists_all=True, expects=True, surplus=4),
    _Deployment("expect on more nodes", durable=True, lists_all=True, expects=True, surplus=4, lists_surplus=True),
    _Deployment("mostly silent list", durable=True, lists_all=True, expects=True, dead=4),
    _Deployment(
        "mostly vacant list",
        durable=True,
        lists_all=True,
        expects=True,
        surplus=4,
        lists_surplus=True,
        dead=8,
        dead_refuse=True,
    ),
)


class _Run:
    """The state that outlives processes: settings, stored cluster ids, and the count of foundings."""

    def __init__(self, simulation: Simulation, count: int) -> None:
        self.simulation = simulation
        self.deployment = _deployment_of(simulation)
        self.expect = count if self.deployment.expects else 0
        self.names = _names(count + self.deployment.surplus)
        self.nodes: dict[str, _Node] = {}
        self.stored: dict[str, str] = {}
        self.backed: dict[str, str] = {}
        self.foundings = 0

    def running(self) -> list["_Node"]:
        return [node for name, node in self.nodes.items() if self.simulation.processes[name].up]

    def seeds_of(self, name: str) -> Sequence[str]:
        if self.deployment.lists_all:
            return self.names if self.deployment.lists_surplus else self.names[: self.expect or None]
        return self.names[:1] if self.deployment.first_joins or name != self.names[0] else ()

    def settings_of(self, name: str) -> Settings:
        return Settings(
            bind=self._address(name),
            join=tuple(map(self._address, self.seeds_of(name))),
            data_dir=name if self.deployment.durable else "",
            expect=self.expect,
            insecure=True,
            consensus=ConsensusSettings(founding_wait_s=_WAIT_S),
        )

    def check(self) -> None:
        groups = {*self.stored.values(), *(node.cluster_id for node in self.running())} - {""}
        if len(groups) > 1:
            raise Violation(f"{TWO_GROUPS} ({self.deployment.name}): {', '.join(sorted(groups))}")

    def _address(self, name: str) -> str:
        return f"127.0.0.1:{7400 + 4 * self.names.index(name)}" if self.deployment.one_host else f"{name}:7400"


class _Node:
    """One process that wants consensus from its start."""

    def __init__(self, run: _Run, process: Process) -> None:
        name = process.name
        run.nodes[name] = self
        self._run = run
        self._process = process
        self._settings = run.settings_of(name)
        self._peers = set(run.seeds_of(name))
        self._heard: dict[str, tuple[Member, float]] = {}
        self._tick_at = self._dial_at = process.now
        self.id = name if run.deployment.durable else f"{name}-{process.life}"
        self.cluster_id = run.stored.get(name, "")
        self._rule = FoundingRule(self.id, self._settings, process.now)
        self._rule.obstacle = obstacle_to_founding(self._settings, self._peers == {name})

    def on_start(self) -> None:
        """The first tick is due at once."""

    def on_greeting(self, sender: str, greeting: Any) -> None:
        """The model has no connections."""

    def on_closed(self, peer: str) -> None:
        """The model has no connections."""

    def next_deadline(self) -> float:
        return self._tick_at

    def on_message(self, sender: str, message: Any) -> None:
        member, peers, addressee = message
        self._peers.update(peers, [sender])
        if member.standing.cluster_id and not self.cluster_id:
            self._belong(member.standing.cluster_id)
        if addressee == self.id:  # a completed handshake
            self._heard[member.node] = member, self._process.now
            self._rule.observe(self._members())
        if not addressee:
            self._send(sender, member.node)

    def on_tick(self) -> None:
        run, process = self._run, self._process
        self._tick_at = process.now + _TICK_S
        if process.now >= self._dial_at:
            self._dial_at = process.now + process.rng.uniform(0.5, 1.0) * self._settings.links.redial_max_s
            for peer in sorted(self._peers - {process.name}):
                self._send(peer, "")
        shown = run.running() if run.deployment.one_host and run.deployment.shows_joiners else ()
        joiners = {node.id: pid for pid, node in enumerate(shown)}
        seeds = {name: name if name in (self.id, *self._heard) else "" for name in run.seeds_of(process.name)}
        seeds |= {f"dead{it}": VACANT if run.deployment.dead_refuse else "" for it in range(run.deployment.dead)}
        decision = self._rule.decide(
            self.cluster_id, self._members(), joiners, process.now, run.backed.get(self.id, ""), seeds
        )
        run.backed[self.id] = decision.backs
        if decision.voters:
            run.foundings += 1
            self._belong(f"group {run.foundings} of {self.id}")

    def _send(self, peer: str, addressee: str) -> None:
        self._process.send(peer, (self._record(), tuple(sorted(self._peers)), addressee))

    def _belong(self, cluster_id: str) -> None:
        self._process.note("belongs to", cluster_id)
        self.cluster_id = cluster_id
        if self._run.deployment.durable:
            self._run.stored[self._process.name] = cluster_id
        self._run.check()

    def _record(self) -> Member:
        backs = self._run.backed.get(self.id, "")
        standing = Standing(self.cluster_id, founds=not self._rule.obstacle, expect=self._settings.expect, backs=backs)
        return Member(self.id, self._process.name, "alive", (1, 0), {}, {}, reachable=True, standing=standing)

    def _members(self) -> dict[str, Member]:
        oldest = self._process.now - _DEAD_S
        return {self.id: self._record()} | {
            node: member if at > oldest else Member(node, member.name, "dead", (1, 0), {}, {})
            for node, (member, at) in self._heard.items()
        }


def _deployment_of(simulation: Simulation) -> _Deployment:
    return _DEPLOYMENTS[simulation.world.seed % len(_DEPLOYMENTS)]


def _names(count: int) -> list[str]:
    return [f"n{number + 1}" for number in range(count)]


def _plan(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    rng, deployment = simulation.world.rng("faults"), _deployment_of(simulation)
    names = _names(count + deployment.surplus)
    faults: list[Fault] = []
    if deployment.surplus:  # each side has enough nodes for `expect`
        side = tuple(rng.sample(names, count))
        faults.append(Cut(0.0, rng.uniform(1.0, _FAULT_MAX_S), side, tuple(it for it in names if it not in side)))
    for at_s in (0.0, *(rng.uniform(0.0, _FAULTS_S) for _ in range(4))):
        # Each restart, mostly of the first node, coincides with the silence of some or all other nodes.
        victim = rng.choice([names[0], rng.choice(names)])
        faults.append(Crash(at_s, rng.uniform(0.1, 3.0), victim))
        silent = tuple(name for name in names if name != victim and rng.random() < 0.8)
        if not deployment.one_host and rng.random() < 0.7:
            rest = tuple(name for name in names if name not in silent)
            faults.append(Cut(at_s, rng.uniform(1.0, _FAULT_MAX_S), silent, rest, one_way=rng.random() < 0.3))
        else:
            longest_s = _FAULT_MAX_S if deployment.shows_joiners else 0.5
            faults += [Pause(at_s, rng.uniform(0.1, longest_s), name) for name in silent]
    return tuple(sorted(faults, key=lambda fault: fault.at_s))


def _play(simulation: Simulation, count: int, faults: Sequence[Fault]) -> Figures:
    run = _Run(simulation, count)
    simulation.world.note("deployment", run.deployment.name)
    for name in run.names:
        simulation.add(name, lambda process: _Node(run, process))
    unleash(simulation, faults)
    waits = run.deployment.dead and not run.deployment.dead_refuse
    simulation.run(_FAULTS_S + _FAULT_MAX_S + _CALM_S + (_WAIT_S if waits else 0.0))
    outside = [node.id for node in run.running() if not node.cluster_id]
    if run.deployment.begins and outside:
        raise Violation(f"no group ({run.deployment.name}) for {', '.join(outside)}")
    return {"foundings": run.foundings}


FOUNDING: Final = Scenario(
    name="founding",
    summary="consensus begins once, despite frozen members, restarts without data_dir and partitions at the start",
    nodes=3,
    plan=_plan,
    play=_play,
    counted={"two_groups": TWO_GROUPS},
)
