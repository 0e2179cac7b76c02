"""A simulated cluster with two sides, and the faults between them, for the tests of SWIM's cut detector."""

import dataclasses
import functools
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from fdn.topologies.hyparview import Peer
from fdn.topologies.hyparview.hyparview import HyParView
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import MemberClaim, Status, Swim, SwimSettings
from tools.sim.membership import Member, MemberSettings
from tools.sim.network import Path, Rule
from tools.sim.process import Process
from tools.sim.simulation import Simulation
from tools.sim.swim_scenarios import member

__all__ = ("DELAYS", "LOOK_ALIKES", "CutCluster")

_MESH_MAX: Final = 32  # the default of `overlay.mesh_members_max`
_SETTLES_S: Final = 10.0
_GIVES_UP_S: Final = 120.0
_POLL_S: Final = 0.1
_FAULT_S: Final = 12.0  # longer than a cut's detection, and shorter than that of a large group's stall
_DELAY_S: Final = 1.0


def _hyparview(claim: MemberClaim, rng: random.Random) -> HyParView:
    return HyParView(Peer(claim.subject, claim.incarnation, claim.endpoints), HyParViewSettings(), rng)


class _PlainSwim(Swim):
    """SWIM without evidence about hosts."""

    def __init__(self, me: MemberClaim, settings: SwimSettings, rng: random.Random, **evidence: Any) -> None:
        del evidence
        super().__init__(me, settings, rng)


class CutCluster:
    """A formed cluster, divided into the sides `one` and `other`.

    Args:
        seed: The seed of all random choices.
        count: The number of members. More than 32 have HyParView.
        side: The number of members in `one`.
        is_swept: Whether SWIM gets evidence about hosts.
    """

    def __init__(self, seed: int, count: int, side: int, *, is_swept: bool = True) -> None:
        self.simulation = simulation = Simulation(seed)
        simulation.world.is_noted = False
        settings = MemberSettings(swim=SwimSettings.lan(), seeds=("n0", "n1"), core=Swim if is_swept else _PlainSwim)
        if count > _MESH_MAX:
            settings = dataclasses.replace(settings, overlay=_hyparview, is_partial=True)
        names = [f"n{number}" for number in range(count)]
        for name in names:
            simulation.add(name, functools.partial(Member, settings))
        self._members = {name: member(simulation.processes[name]) for name in names}
        claims = {NodeId(name): each.swim.me for name, each in self._members.items()}
        for name, each in self._members.items():
            simulation.processes[name].call(each.learn, claims)
        simulation.run(_SETTLES_S)
        first = simulation.processes[names[0]]
        while member(first).swim.is_join_storm(first.now):  # no sweep starts during the storm of the formation
            simulation.run(_SETTLES_S)
        simulation.world.rng("sides").shuffle(names)
        self.one, self.other = names[:side], names[side:]

    def time_cut(self) -> dict[str, float]:
        """Cut the sides apart. Return the seconds until each suspects the other and declares it dead, and to heal.

        The figures that begin with `minority` are those of the side `one`. Those that begin with `rejoin` count the
        changes of all member tables during the healing, and the suspicions among these changes.
        """
        began = self.simulation.world.now
        rules = self.impose(self.one, self.other, None)
        suspect, dead = (Status.SUSPECT, Status.DEAD), (Status.DEAD,)
        pending: dict[str, Callable[[], bool]] = {
            "suspect_s": lambda: self._believe(self.other, self.one, suspect),
            "dead_s": lambda: self._believe(self.other, self.one, dead),
            "minority_suspect_s": lambda: self._believe(self.one, self.other, suspect),
            "minority_dead_s": lambda: self._believe(self.one, self.other, dead),
        }
        took = dict.fromkeys(pending, _GIVES_UP_S)
        while pending and (passed_s := self.simulation.world.now - began) < _GIVES_UP_S:
            for figure in [figure for figure, holds in pending.items() if holds()]:
                took[figure] = round(passed_s, 1)
                del pending[figure]
            self.simulation.run(_POLL_S)
        self.simulation.run(5.0)
        self.lift(rules)
        healed_at = self.simulation.world.now
        earlier = {each: len(each.changes) for each in self._members.values()}
        while not self._is_whole() and self.simulation.world.now < healed_at + _GIVES_UP_S:
            self.simulation.run(_POLL_S)
        claims = [change.after for each, count in earlier.items() for change in each.changes[count:]]
        return took | {
            "dead_s_max": max(took["dead_s"], took["minority_dead_s"]),
            "whole_s": round(self.simulation.world.now - healed_at, 1),
            "rejoin_changes": len(claims),
            "rejoin_suspicions": sum(claim is not None and claim.status is Status.SUSPECT for claim in claims),
        }

    def delay(self, delay: Callable[[Process], None], after_s: float) -> None:
        """Schedule one of `DELAYS` for all members."""
        for process in self.simulation.processes.values():
            self.simulation.world.after(after_s, delay, process)

    def impose(self, one: Sequence[str], other: Sequence[str], path: Path | None) -> list[Rule]:
        """Set the path between two groups in both directions. None drops all packets."""
        return [self.simulation.network.impose(one, other, path), self.simulation.network.impose(other, one, path)]

    def lift(self, rules: Sequence[Rule]) -> None:
        for rule in rules:
            self.simulation.network.lift(rule)

    def accused(self, status: Status) -> set[str]:
        """Return the members to which any member has ever given this status."""
        changes = (change for each in self._members.values() for change in each.changes)
        return {change.subject for change in changes if change.after is not None and change.after.status is status}

    def _believe(self, ours: Sequence[str], theirs: Sequence[str], statuses: Sequence[Status]) -> bool:
        return all(
            (claim := self._members[name].swim.claim_about(NodeId(peer))) is not None and claim.status in statuses
            for name in ours
            for peer in theirs
        )

    def _is_whole(self) -> bool:
        return all(each.swim.stats().members == len(self._members) - 1 for each in self._members.values())


def _starve(process: Process) -> None:
    """Report twice that the process's machine is overloaded, as its driver would."""
    for after_s in (0.0, _DELAY_S):
        process.after(after_s, member(process).on_starved)


def _stop_briefly(process: Process) -> None:
    process.stop()
    process.world.after(_DELAY_S, process.resume)


# Delays of one second. Each hits a member while a cut is being detected.
DELAYS: Final[Mapping[str, Callable[[Process], None]]] = {"starved": _starve, "stopped": _stop_briefly}


def _stall(cluster: CutCluster) -> None:
    """Stop one side's processes together, as on one overloaded machine."""
    processes = [cluster.simulation.processes[name] for name in cluster.one]
    for process in processes:
        process.stop()
    cluster.simulation.run(_FAULT_S)
    for process in processes:
        process.resume()


def _hold(cluster: CutCluster) -> None:
    """Hold one side's messages while its timers run: Lifeguard's slow members."""
    processes = [cluster.simulation.processes[name] for name in cluster.one]
    for process in processes:
        process.hold_messages()
    cluster.simulation.run(_FAULT_S)
    for process in processes:
        process.release_messages()


def _disturb(cluster: CutCluster, *, path: Path | None, lasts_s: float, bridges: int = 0) -> None:
    """Change the path between the sides for a time. `bridges` members of the other side still reach all members."""
    rules = cluster.impose(cluster.one, cluster.other[bridges:], path)
    cluster.simulation.run(lasts_s)
    cluster.lift(rules)


# Faults that resemble a lasting cut, and are none.
LOOK_ALIKES: Final[Mapping[str, Callable[[CutCluster], None]]] = {
    "stall": _stall,
    "slow": _hold,
    "cut of 3 s": functools.partial(_disturb, path=None, lasts_s=3.0),
    "bridge": functools.partial(_disturb, path=None, lasts_s=30.0, bridges=1),
}
