"""Fault scenarios for SWIM with production settings (`lan`).

The time bounds are derived from the settings, not from observed runs.
"""

import functools
import random
from collections.abc import Sequence
from typing import Final

from fdn.topologies.hyparview import Peer
from fdn.topologies.hyparview.hyparview import HyParView
from fdn.topologies.hyparview.settings import HyParViewSettings
from fdn.topologies.swim import MemberClaim, Status, SwimSettings
from fdn.topologies.swim.suspicion_timers import timeout_min_s
from tools.sim import faults
from tools.sim.busy_loop import BusyLoop
from tools.sim.faults import Crash, Cut, Fault, Pause
from tools.sim.membership import Member, MemberSettings
from tools.sim.network import Path
from tools.sim.process import Process
from tools.sim.report import Figures, Scenario, Violation
from tools.sim.simulation import Simulation

__all__ = ("SCENARIOS", "agreed", "detection_s_max", "form", "member")

_SETTINGS: Final = MemberSettings(swim=SwimSettings.lan(), seeds=("n0", "n1"))
_FORMS_S: Final = 20.0
_FOR_GOOD_S: Final = 1e6
_HEALS_S: Final = 10.0  # the promise after a partition of any length


def member(process: Process) -> Member:
    """Return the process's program as a `Member`."""
    program = process.program
    assert isinstance(program, Member)
    return program


def detection_s_max(settings: SwimSettings, count: int) -> float:
    """Return the time by which all members must declare a killed member dead, without evidence from links.

    The first probe fails within two rounds over all `count` members, or within a few intervals if there are many
    probers. Then the suspicion is confirmed or times out, and gossip spreads the verdict.
    """
    probed_s = min(2 * count, 10) * settings.probe_interval_s
    suspected_s = timeout_min_s(settings, count) * settings.suspicion_max_multiplier
    return probed_s + suspected_s + 10 * settings.gossip_interval_s


def form(simulation: Simulation, count: int, settings: MemberSettings = _SETTINGS) -> float:
    """Start `count` members, wait until they know each other, and return the seconds that this took."""
    for number in range(count):
        simulation.add(f"n{number}", functools.partial(Member, settings))
    took = simulation.run(_FORMS_S, lambda: agreed(simulation))
    if took is None:
        raise Violation(f"{count} members did not find each other within {_FORMS_S:g} s\n{_views(simulation)}")
    return took


def agreed(simulation: Simulation) -> bool:
    """Return whether every running member believes exactly the running members alive."""
    running = simulation.running()
    names = {process.name for process in running}
    # A cheap check first, because this runs after every event.
    if any(member(process).swim.stats().members != len(names) - 1 for process in running):
        return False
    return all(
        {name for name, status in member(process).view().items() if status is Status.ALIVE} == names
        for process in running
    )


def _views(simulation: Simulation) -> str:
    views = (
        f"  {process.name}: " + " ".join(f"{name}={status.value}" for name, status in member(process).view().items())
        for process in simulation.running()[:10]
    )
    return "\n".join(views)


def _verdicts(simulation: Simulation, status: Status) -> list[tuple[str, str]]:
    """Return which members believe, or have believed since their start, which others to have this status."""
    return [
        (process.name, change.subject)
        for process in simulation.processes.values()
        for change in member(process).changes
        if change.after is not None and change.after.status is status
    ]


def _no_faults(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    del simulation, count
    return ()


def _play_loss(simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    """Lose one message in ten for five minutes. Some members are suspected, and no live member is declared dead."""
    form(simulation, count)
    everybody = [*simulation.processes]
    simulation.network.impose(everybody, everybody, Path(loss=0.1))
    faults.unleash(simulation, schedule)
    simulation.run(300.0)
    false = _verdicts(simulation, Status.DEAD)
    if false:
        raise Violation(f"{false[0][0]} held {false[0][1]} dead, which lives; {len(false)} such verdicts")
    return {"suspicions": len(_verdicts(simulation, Status.SUSPECT)), "sent": simulation.network.stats().sent}


def _plan_crash(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    rng = simulation.world.rng("faults")
    return (Crash(rng.uniform(0.0, 5.0), _FOR_GOOD_S, f"n{rng.randrange(count)}"),)


def _play_crash(simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    """Kill a member. All others declare it dead within the bound, and no other member."""
    form(simulation, count)
    faults.unleash(simulation, schedule)
    simulation.run(max((fault.at_s for fault in schedule), default=0.0) + 1e-6)
    dead = {process.name for process in simulation.processes.values() if not process.up}
    bound_s = detection_s_max(_SETTINGS.swim, count)
    took = simulation.run(bound_s, lambda: agreed(simulation))
    if took is None:
        raise Violation(f"{sorted(dead)} is not dead to all within {bound_s:.1f} s\n{_views(simulation)}")
    false = [verdict for verdict in _verdicts(simulation, Status.DEAD) if verdict[1] not in dead]
    if false:
        raise Violation(f"{false[0][0]} held {false[0][1]} dead, which lives")
    return {"detection_s": took}


def _plan_pause(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    rng = simulation.world.rng("faults")
    # From a pause that no member notices, to one after which all declare it dead.
    return (Pause(rng.uniform(0.0, 5.0), rng.choice([0.3, 2.0, 4.0, 60.0]), f"n{rng.randrange(count)}"),)


def _play_pause(simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    """Stop and resume a member. It refutes the claims against it, and accuses no other member."""
    form(simulation, count)
    faults.unleash(simulation, schedule)
    simulation.run(max((fault.at_s + fault.lasts_s for fault in schedule), default=0.0) + 1e-6)
    took = simulation.run(_HEALS_S, lambda: agreed(simulation))
    if took is None:
        raise Violation(f"not agreed {_HEALS_S:g} s after the pause\n{_views(simulation)}")
    slept = {fault.name for fault in schedule if isinstance(fault, Pause)}
    for process in simulation.processes.values():
        for change in member(process).changes:
            after = change.after
            if after is not None and after.status in (Status.SUSPECT, Status.DEAD) and after.subject not in slept:
                raise Violation(f"{after.by} held {after.subject}, which was never stopped, {after.status.value}")
    simulation.run(60.0)
    if not agreed(simulation):
        raise Violation(f"no longer agreed a minute after the pause\n{_views(simulation)}")
    return {"refutation_s": took}


def _plan_partition(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    rng = simulation.world.rng("faults")
    names = [f"n{number}" for number in range(count)]
    lasts_s = rng.choice([5.0, 60.0, 600.0])
    match rng.choice(["one", "halves", "one way", "bridge"]):
        case "one":
            alone = rng.choice(names)
            return (Cut(1.0, lasts_s, (alone,), tuple(name for name in names if name != alone)),)
        case "halves":
            return (Cut(1.0, lasts_s, tuple(names[: count // 2]), tuple(names[count // 2 :])),)
        case "one way":
            return (Cut(1.0, lasts_s, tuple(names[: count // 2]), tuple(names[count // 2 :]), one_way=True),)
        case _:
            return (Cut(1.0, lasts_s, tuple(names[: count // 2]), tuple(names[count // 2 + 1 :])),)


def _play_partition(simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    """Partition the network and heal it. All members agree within ten seconds, however long it lasted."""
    form(simulation, count)
    faults.unleash(simulation, schedule)
    simulation.run(max((fault.at_s + fault.lasts_s for fault in schedule), default=0.0) + 1e-6)
    took = simulation.run(_HEALS_S, lambda: agreed(simulation))
    if took is None:
        raise Violation(f"not agreed {_HEALS_S:g} s after healing\n{_views(simulation)}")
    simulation.run(30.0)
    if not agreed(simulation):
        raise Violation(f"no longer agreed 30 s after healing\n{_views(simulation)}")
    return {"recovery_s": took, "lasted_s": sum(fault.lasts_s for fault in schedule)}


def _hyparview(claim: MemberClaim, rng: random.Random) -> HyParView:
    return HyParView(Peer(claim.subject, claim.incarnation, claim.endpoints), HyParViewSettings(), rng)


_PARTIAL: Final = MemberSettings(swim=SwimSettings.lan(), seeds=("n0", "n1"), overlay=_hyparview, is_partial=True)


def _plan_crashes(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    rng = simulation.world.rng("faults")
    victims = rng.sample([f"n{number}" for number in range(count)], max(1, count // 10))
    return tuple(Crash(rng.uniform(0.0, 2.0), _FOR_GOOD_S, name, power=rng.random() < 0.5) for name in victims)


def _play_partial(simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    """Kill a tenth of a sparse overlay. All survivors declare exactly those members dead within the bound."""
    took = form(simulation, count, _PARTIAL)
    simulation.run(10.0)  # neighbours settle
    faults.unleash(simulation, schedule)
    simulation.run(max((fault.at_s for fault in schedule), default=0.0) + 1e-6)
    dead = {process.name for process in simulation.processes.values() if not process.up}
    bound_s = detection_s_max(_PARTIAL.swim, count)
    detected = simulation.run(bound_s, lambda: agreed(simulation))
    if detected is None:
        raise Violation(f"{sorted(dead)} are not dead to all within {bound_s:.1f} s\n{_views(simulation)}")
    false = [verdict for verdict in _verdicts(simulation, Status.DEAD) if verdict[1] not in dead]
    if false:
        raise Violation(f"{false[0][0]} held {false[0][1]} dead, which lives")
    simulation.run(10.0)
    links = max(len(member(process).linked()) for process in simulation.running())
    if links > 2 * HyParViewSettings().active_max:
        raise Violation(f"somebody holds {links} links, and needs {HyParViewSettings().active_max}")
    return {"forming_s": took, "detection_s": detected, "links_max": links}


_LOOPS: Final = 4
_BUSY_S: Final = 0.0035  # the cost of each action; an idle cluster then keeps a loop half busy


def _plan_shared(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    """Pause all members of one loop together, since they share a process."""
    number = simulation.world.rng("faults").randrange(_LOOPS)
    return tuple(Pause(0.0, 10.0, f"n{each}") for each in range(number, count, _LOOPS))


def _play_shared(simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    """Run many members on four busy loops, and pause one loop. All members agree again after it resumes."""
    form(simulation, count, _PARTIAL)
    simulation.run(10.0)  # neighbours settle
    loops = [BusyLoop(simulation.world, _BUSY_S) for _ in range(_LOOPS)]
    for number, process in enumerate(simulation.processes.values()):
        process.loop = loops[number % _LOOPS]
    simulation.run(5.0)
    faults.unleash(simulation, schedule)
    simulation.run(max((fault.at_s + fault.lasts_s for fault in schedule), default=0.0) + 1e-6)
    took = simulation.run(_HEALS_S, lambda: agreed(simulation))
    if took is None:
        raise Violation(f"not agreed {_HEALS_S:g} s after the pause\n{_views(simulation)}")
    return {"recovery_s": took}


_CHAOS_S: Final = 60.0
_CHAOS_KINDS: Final = (
    "crash", "pause", "partition", "one-way", "bridge", "loss", "slow", "duplication", "reordering", "drift", "jump",
)  # fmt: skip


def _plan_chaos(simulation: Simulation, count: int) -> tuple[Fault, ...]:
    names = [f"n{number}" for number in range(count)]
    return faults.plan(simulation.world.rng("faults"), names, _CHAOS_S, _CHAOS_KINDS)


def _play_chaos(simulation: Simulation, count: int, schedule: Sequence[Fault]) -> Figures:
    """Inject all kinds of fault for a minute. All members agree again afterwards."""
    form(simulation, count)
    faults.unleash(simulation, schedule)
    simulation.run(_CHAOS_S + 1e-6)
    bound_s = detection_s_max(_SETTINGS.swim, count)  # for the last suspicion to be resolved
    took = simulation.run(bound_s, lambda: agreed(simulation))
    if took is None:
        raise Violation(f"not agreed {bound_s:.1f} s after the last fault\n{_views(simulation)}")
    return {"recovery_s": took, "faults": len(schedule)}


SCENARIOS: Final = (
    Scenario(
        name="swim-loss", summary="10 % of all messages lost for 5 minutes: nobody is held dead", nodes=10,
        plan=_no_faults, play=_play_loss,
    ),
    Scenario(
        name="swim-crash", summary="one is killed: dead to all within the bound, and nobody else", nodes=10,
        plan=_plan_crash, play=_play_crash,
    ),
    Scenario(
        name="swim-pause", summary="one is stopped and goes on: it refutes, and blames nobody", nodes=10,
        plan=_plan_pause, play=_play_pause,
    ),
    Scenario(
        name="swim-partition", summary="halves, one alone, one way, a bridge: agreed within 10 s of healing", nodes=10,
        plan=_plan_partition, play=_play_partition,
    ),
    Scenario(
        name="swim-hyparview", summary="a few links each, a tenth is killed: dead to all within the bound", nodes=40,
        plan=_plan_crashes, play=_play_partial,
    ),
    Scenario(
        name="swim-shared", summary="a quarter shares a busy loop, and is stopped: agreed in 10 s", nodes=40,
        plan=_plan_shared, play=_play_shared,
    ),
    Scenario(
        name="swim-chaos", summary="a minute of every fault: agreed once it is over", nodes=7,
        plan=_plan_chaos, play=_play_chaos,
    ),
)  # fmt: skip
