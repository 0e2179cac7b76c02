"""`soak healing`: plants eight kinds of faults in real processes, and times the healer.

The cluster is healthy when all nodes that can serve do so, three of them vote, three hold the stream, the fault's own
trace is gone, and the client has had 2 s of quick answers. The time counts from the fault; for a leak, from its
announcement or the end of its descriptors. An action is wrong unless it is the fault's remedy on the fault's target.
Two innocent look-alikes come before the first of each fault, and every action during them is wrong. `wrongly_praised`
counts the actions that "helped" although they were wrong or health did not return. `untold` counts the starts and the
outcomes of actions that never reached the alerts' output.

`--load` saturates all cores meanwhile. The run then only has to heal every leak and hang, without a wrong action.

`--off FAULT` measures one fault without the healer, cut off at 600 s, and keeps the figure in `--parts`. The parts can
run side by side. A run with the healer compares itself with these parts, and first measures each part that is missing.
`availability` is the share of the client's requests that succeed outside the look-alikes, and must reach 90 %.
"""

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import signal
import sqlite3
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

import fdn
from fdn.hosting.processes.launcher import launch
from fdn.services.alerts.requests import HEALING_ACTION
from fdn.services.healing.requests import HealingAction, ReadHealingHistory
from fdn.testing import ProcessCluster
from fdn.workers.pool_limits import cores
from tools.runs import MEASURED, NONE, SOME, Misses, RunParser, Targets, at_least, below, report, say
from tools.soaks.healing_app import DESCRIPTORS_MAX, LIMITS
from tools.soaks.healing_cluster import MARKER, NAMES, HealingCluster, insist, until
from tools.soaks.healing_look_alikes import LOOK_ALIKES, Scene

__all__ = ("FAULTS", "judged", "run", "verdict")

# Each fault, with the remedies that are right for it. A frozen node is also a dead voter.
FAULTS: Final = {
    "kill": ("replace",),
    "leak": ("restart",),
    "hang": ("restart", "replace"),
    "damaged_copy": ("repair",),
    "cut": ("replace",),
    "bad_release": ("rollback",),
    "slow_instance": ("eject",),
    "drift": ("drift",),
}
_HEALTHY_S_MAX: Final = 60.0
_GAIN_MIN: Final = 0.9
_ANNOUNCED_MIN: Final = 0.9
_AVAILABILITY_MIN: Final = 0.9  # the client does not retry, and a fault is active for much of the run
_QUIET_S: Final = 2.0
_SPARE_DESCRIPTORS: Final = 5  # with fewer, requests begin to fail
_GIVE_UP_S: Final = 150.0  # with the healer
_MEND_S: Final = 120.0
_BURN: Final = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(100_000))"
_AFTERMATH_S: Final = 10.0  # a look-alike can mislead the healer as it ends


class _Trials:
    """Plants one fault after another in one cluster.

    Attributes:
        trials: The record of each fault and of each quiet phase.
    """

    def __init__(self, cluster: HealingCluster, limit_s: float, *, heals: bool) -> None:
        self._cluster = cluster
        self._limit_s = limit_s
        self._heals = heals
        self._judged = 0  # the number of the last action that a trial has accounted for
        self._began_at = 0.0
        self._process: object = None
        self.trials: list[dict[str, Any]] = []

    async def fault(self, kind: str, turn: int) -> None:
        """Plant a fault, wait for health, and take the cause away."""
        cluster = self._cluster
        member = await self._choose_victim(turn)
        victim = cluster.victim
        self._process, self._began_at = member["incarnation"][0], time.monotonic()
        target = await self._plant(kind, turn, victim, member["pid"])
        trial: dict[str, Any] = {"fault": kind, "target": target}
        if kind == "leak":
            trial |= await self._await_leak(victim, psutil.Process(member["pid"]))
        healthy_at = await self._await_health(kind, victim)
        trial["healthy_after_s"] = round(self._limit_s if healthy_at is None else healthy_at - self._began_at, 1)
        trial["is_cut_off"] = healthy_at is None
        if self._heals:
            await self._await_verdict()
            await self._mend(kind, victim)
        await self._record(trial, lambda it: it.remedy in FAULTS[kind] and it.target == target)

    async def look_alike(self, kind: str, name: str, turn: int) -> None:
        """Plant an innocent look-alike of the fault `kind`. Every action is wrong."""
        cluster = self._cluster
        member = await self._choose_victim(turn)
        known = len(cluster.requests)
        await LOOK_ALIKES[kind][name](Scene(cluster, cluster.victim, member["pid"], turn))
        if not await until(cluster.is_whole, _MEND_S):
            raise RuntimeError(f"the cluster is not whole after the look-alike {name} on {cluster.victim}")
        await asyncio.sleep(_AFTERMATH_S)
        del cluster.requests[known:]  # no healer could have saved them
        await self._await_verdict()
        await self._record({"look_alike": name, "of": kind}, lambda action: False)

    async def idle(self, seconds: float) -> None:
        """Do nothing."""
        await asyncio.sleep(seconds)
        await self._record({"phase": "idle"}, lambda action: False)

    async def rolling_restart(self) -> None:
        """Restart one node after another, as an upgrade does."""
        cluster = self._cluster
        for name in NAMES:
            cluster.victim = name
            member = (await insist(cluster.members))[name]
            self._process = member["incarnation"][0]
            async with fdn.Client(member["endpoints"]["coordination"], cluster="soak") as client:
                await client.call("fdn.restart.begin", {"why": "rolling restart"}, channel="coordination")
            if not await until(self._has_restarted, _MEND_S) or not await until(cluster.is_whole, _MEND_S):
                raise RuntimeError(f"{name} did not return from its restart")
        await asyncio.sleep(15)
        await self._record({"phase": "rolling_restart"}, lambda action: False)

    async def untold(self) -> list[str]:
        """Wait for the notifications of all actions, and return the ids of those that are missing."""
        self._judged = 0
        actions = await insist(self._actions)
        wanted = {f"{HEALING_ACTION}:{it.number}/{change}" for it in actions for change in ("begun", it.outcome)}

        async def is_told() -> bool:
            return wanted <= self._cluster.told()

        await until(is_told, _MEND_S)
        return sorted(wanted - self._cluster.told())

    async def _choose_victim(self, turn: int) -> dict[str, Any]:
        """Make a holder of the stream the victim, and return its record as a member."""
        cluster = self._cluster
        holders: list[str] = []

        async def has_holders() -> bool:
            holders[:] = await cluster.holders()
            return bool(holders)

        await until(has_holders, _MEND_S)
        cluster.victim = (holders or NAMES)[(turn + len(self.trials)) % 3]
        return (await insist(cluster.members))[cluster.victim]

    async def _plant(self, kind: str, turn: int, victim: str, pid: int) -> str:
        """Cause the fault, and return the target that its remedy should have."""
        cluster, client = self._cluster, await insist(self._cluster.observer)
        if kind == "kill":
            cluster.processes[victim].kill()
        elif kind == "cut":
            cluster.isolate(victim)
        elif kind == "hang" and turn % 2 == 0:
            os.kill(pid, signal.SIGSTOP)
        elif kind in ("hang", "leak"):
            await client.call(f"plant_{victim}", "wedge" if kind == "hang" else "leak")
        elif kind == "slow_instance":
            await client.call(f"plant_{victim}", "slow")
            return f"work@{victim}"
        elif kind == "bad_release":
            values = {"shop.bug": 1 + turn}  # a repeated value would stay
            release = await insist(lambda: cluster.ask("fdn.config.set", {"values": values}))
            return f"release {release['number']}"
        elif kind == "drift":
            with (cluster.folder / f"{victim}.toml").open("a") as file:
                file.write(f"limit_{turn} = 99\n")
            return f"shop.limit_{turn}"
        else:
            cluster.processes[victim].pause()
            os.kill(pid, signal.SIGKILL)  # a starting node verifies its store, and a running node once a day
            await asyncio.sleep(0.3)
            _flip_bits(cluster.folder / f"{victim}.data" / "streams.db")
            cluster.processes[victim].resume()
            return f"streams@{victim}"
        return victim

    async def _await_leak(self, victim: str, process: psutil.Process) -> dict[str, Any]:
        """Wait until the leak is announced or has used all descriptors, and start the clock then."""
        found: dict[str, Any] = {"is_announced": False}

        async def shows() -> bool:
            try:
                if process.num_fds() >= DESCRIPTORS_MAX - _SPARE_DESCRIPTORS:
                    return True
            except psutil.Error:
                return True
            for problem in (await self._cluster.ask("fdn.alerts.problems", {}))["problems"]:
                if (problem["kind"], problem["subject"]) == ("resource_full", f"descriptors@{victim}"):
                    lead_s = problem["numbers"]["left_s"]
                    found.update(is_announced=lead_s > 0, lead_s=lead_s)
                    return True
            return False

        await until(shows, self._limit_s)
        found["built_up_s"] = round(time.monotonic() - self._began_at, 1)
        self._began_at = time.monotonic()
        return found

    async def _await_health(self, kind: str, victim: str) -> float | None:
        """Return the time from which the cluster was healthy, or None after the limit."""
        cluster, seen = self._cluster, set[str]()
        whole_at: list[float] = []

        async def is_mended() -> bool:
            if kind in ("hang", "leak"):
                return await self._has_restarted()
            if kind == "drift":
                return not (await cluster.ask("fdn.config.drift", {}))["drift"]
            if kind == "damaged_copy":
                listed = await cluster.ask("fdn.alerts.problems", {})
                kinds = {it["kind"] for it in listed["problems"]}
                seen.update(kinds)
                return "store_damaged" in seen - kinds and not listed["missing"]
            if kind == "slow_instance":  # random routing can miss one instance of four for 2 s
                return all(it.is_good for it in cluster.requests[-60:])
            return True

        async def is_healthy() -> bool:
            if not (await is_mended() and await cluster.is_whole([victim] * (kind in ("kill", "cut")))):
                whole_at.clear()
                return False
            whole_at.append(time.monotonic())
            return time.monotonic() - self._last_bad_at() > _QUIET_S + 2 * (len(whole_at) == 1)

        await asyncio.sleep(_QUIET_S)
        if not await until(is_healthy, self._limit_s - (time.monotonic() - self._began_at)):
            return None
        return (
            self._last_bad_at() if kind in ("slow_instance", "bad_release") else max(whole_at[0], self._last_bad_at())
        )

    def _last_bad_at(self) -> float:
        bad = (it.at + it.took_s for it in self._cluster.requests[-2000:] if not it.is_good)
        return max([self._began_at, *bad])

    async def _has_restarted(self) -> bool:
        member = (await self._cluster.members())[self._cluster.victim]
        return bool(member["incarnation"][0] != self._process and member["reachable"])

    async def _await_verdict(self) -> None:
        async def has_verdict() -> bool:
            return all(it.ended_at for it in await self._actions())

        await until(has_verdict, _MEND_S)

    async def _mend(self, kind: str, victim: str) -> None:
        cluster = self._cluster

        async def is_back() -> bool:
            if kind == "slow_instance":
                client = await cluster.observer()
                await client.call(f"plant_{victim}", "")
                problems = (await cluster.ask("fdn.alerts.problems", {}))["problems"]
                return all(it["kind"] != "instance_worse" for it in problems)
            return await cluster.is_whole()

        if kind == "kill":
            cluster.start_again(victim)
        elif kind == "cut":
            cluster.processes.heal()
        if not await until(is_back, _MEND_S):
            raise RuntimeError(f"the cluster is not whole after the fault {kind} on {victim}")
        await cluster.drop_observers()
        await asyncio.sleep(3)

    async def _actions(self) -> list[HealingAction]:
        asked = ReadHealingHistory(limit=300)
        found = asked.read_reply(await self._cluster.ask(asked.NAME, asked.to_payload()))
        return [it for it in reversed(found.actions) if it.number > self._judged]

    async def _record(self, trial: dict[str, Any], is_right: Callable[[HealingAction], bool]) -> None:
        actions = await insist(self._actions) if self._heals else []
        self._judged = max([self._judged, *(it.number for it in actions)])
        trial["actions"] = [f"{it.remedy} {it.target}: {it.outcome}" for it in actions]
        trial["wrong"] = [f"{it.action}: {it.why}" for it in actions if not is_right(it)]
        vain = actions if trial.get("is_cut_off") else [it for it in actions if not is_right(it)]
        trial["wrongly_praised"] = sum(it.outcome == "helped" for it in vain)
        self.trials.append(trial)
        say(f"soak: {json.dumps(trial)}")


def _flip_bits(database: Path) -> None:
    """Flip one bit in each stored copy of the events' body, because a freed page may hold one too."""
    with contextlib.closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    content = database.read_bytes()
    if MARKER not in content:
        raise RuntimeError(f"{database} holds no event")
    with database.open("r+b") as file:
        file.write(content.replace(MARKER, bytes([MARKER[0] ^ 1]) + MARKER[1:]))


async def _lane(
    faults: Sequence[str], options: argparse.Namespace, starting: asyncio.Lock, *, heals: bool, has_phases: bool = False
) -> dict[str, Any]:
    """Run faults in a cluster of their own. After an error or a wrong action, its folder stays."""
    folder = Path(tempfile.mkdtemp(prefix="fdn-"))
    with ProcessCluster(folder, faults=True, name="soak") as processes:
        cluster = HealingCluster(processes)
        trials = _Trials(cluster, _GIVE_UP_S if heals else options.cut_off, heals=heals)
        error, untold = "", []
        try:
            async with cluster.running(starting):
                if heals:
                    await insist(lambda: cluster.ask("fdn.heal.enable", {"kinds": ["all"]}))
                await trials.idle(options.idle if has_phases else 10)
                for turn in range(options.times if heals else 1):
                    for kind in faults:
                        for name in LOOK_ALIKES[kind] if heals and not turn else ():
                            await trials.look_alike(kind, name, turn)
                        await trials.fault(kind, turn)
                if has_phases:
                    await trials.rolling_restart()
                untold = await trials.untold() if heals else []
        except (AssertionError, RuntimeError, fdn.Error) as failure:
            error = f"{failure} (logs in {folder})"
            say(f"soak: {error}")
    if error or untold or any(it["wrong"] or (it.get("is_cut_off") and heals) for it in trials.trials):
        say(f"soak: the logs are in {folder}")
    else:
        shutil.rmtree(folder)
    failed = sum(not it.is_ok for it in cluster.requests)
    counts = {"requests": len(cluster.requests), "failed_requests": failed}
    return {"trials": trials.trials, **counts, "untold": untold, "error": error}


def judged(lanes: Sequence[dict[str, Any]], off_s: dict[str, float], *, is_loaded: bool = False) -> dict[str, Any]:
    """Return the figures of a run with the healer, and the targets that it has `missed`."""
    trials = [trial for lane in lanes for trial in lane["trials"]]
    by_fault = {kind: [it["healthy_after_s"] for it in trials if it.get("fault") == kind] for kind in FAULTS}
    by_fault = {kind: times for kind, times in by_fault.items() if times}
    times, leaks = [it for each in by_fault.values() for it in each], [it for it in trials if "is_announced" in it]
    requests, failed = (sum(lane[key] for lane in lanes) for key in ("requests", "failed_requests"))
    mean_s = statistics.fmean(times) if times else None
    off_mean_s = statistics.fmean(off_s[it] for it in by_fault) if times and by_fault.keys() <= off_s.keys() else None
    result: dict[str, Any] = {
        "faults": len(times),
        "healthy_after_s_max": max(times, default=None),
        "healthy_after_s_mean": mean_s and round(mean_s, 1),
        "healthy_after_s_mean_off": off_mean_s and round(off_mean_s, 1),
        "below_off": round(1 - mean_s / off_mean_s, 3) if mean_s and off_mean_s else None,
        "actions": sum(len(it["actions"]) for it in trials),
        "wrong_actions": sum(len(it["wrong"]) for it in trials),
        "look_alikes": sum("look_alike" in it for it in trials),
        "wrongly_praised": sum(it.get("wrongly_praised", 0) for it in trials),
        "untold": sum(len(lane.get("untold", ())) for lane in lanes),
        "availability": round(1 - failed / requests, 5) if requests else None,
        "requests": requests,
        "announced_share": statistics.fmean(it["is_announced"] for it in leaks) if leaks else None,
        "healthy_after_s": by_fault,
        "healthy_after_s_off": off_s,
        "errors": [it["error"] for it in lanes if it["error"]],
    }
    if is_loaded:
        unhealed = (it for it in trials if it.get("fault") in ("leak", "hang") and it["is_cut_off"])
        result |= {"unhealed": len([*unhealed]), "load_average": round(os.getloadavg()[1], 1)}
    return result | {"missed": [*verdict(result)], "trials": trials}


def verdict(result: Mapping[str, Any]) -> Misses:
    """Judge a run with the healer. A run with `--off` only has to measure each fault under traffic."""
    if "availability_off" in result:
        return Targets({"healthy_after_s_off.*": MEASURED, "availability_off.*": MEASURED, "errors": NONE})(result)
    targets = {"faults": SOME, "actions": SOME, "look_alikes": SOME}
    targets |= dict.fromkeys(("wrong_actions", "wrongly_praised", "untold", "errors"), NONE)
    if "unhealed" in result:
        return Targets(targets | {"unhealed": NONE})(result)
    targets |= {
        "healthy_after_s_max": below(_HEALTHY_S_MAX),
        "below_off": at_least(_GAIN_MIN),
        "availability": at_least(_AVAILABILITY_MIN),
    }
    if "leak" in result.get("healthy_after_s", ()):  # the only fault that builds up
        targets["announced_share"] = at_least(_ANNOUNCED_MIN)
    return Targets(targets)(result)


async def _without_healer(kinds: Sequence[str], options: argparse.Namespace) -> dict[str, Any]:
    starting = asyncio.Lock()
    lanes = await asyncio.gather(*(_lane([kind], options, starting, heals=False) for kind in kinds))
    parts = {kind: lane["trials"][-1] | lane for kind, lane in zip(kinds, lanes, strict=True) if not lane["error"]}
    options.parts.mkdir(parents=True, exist_ok=True)
    for kind, part in parts.items():
        (options.parts / f"{kind}.json").write_text(json.dumps(part))
    result = {
        "healthy_after_s_off": {kind: it["healthy_after_s"] for kind, it in parts.items()},
        "availability_off": {kind: round(1 - it["failed_requests"] / it["requests"], 5) for kind, it in parts.items()},
        "errors": [lane["error"] for lane in lanes if lane["error"]],
    }
    return result | {"missed": [*verdict(result)]}


@contextlib.contextmanager
def _saturated() -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for _ in range(cores()):
            stack.enter_context(launch([sys.executable, "-c", _BURN, str(os.getpid())]))
        yield


async def _soak(options: argparse.Namespace) -> dict[str, Any]:
    if options.off:
        return await _without_healer(list(FAULTS) if "all" in options.off else options.off, options)
    paths = {kind: options.parts / f"{kind}.json" for kind in FAULTS}
    if absent := [kind for kind in options.faults if not (options.load or paths[kind].exists())]:
        say(f"soak: first without the healer, for up to {options.cut_off:g} s: {' '.join(absent)}")
        await _without_healer(absent, options)
    starting = asyncio.Lock()
    shares = [share for index in range(options.clusters) if (share := options.faults[index :: options.clusters])]
    with _saturated() if options.load else contextlib.nullcontext():
        lanes = await asyncio.gather(
            *(_lane(it, options, starting, heals=True, has_phases=it is shares[0]) for it in shares)
        )
    off_s = {kind: json.loads(path.read_text())["healthy_after_s"] for kind, path in paths.items() if path.exists()}
    return judged(lanes, off_s, is_loaded=options.load)


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if a target was missed."""
    parser = RunParser("soak healing", __doc__)
    parser.option("--times", 5, "of each fault", choices=range(1, LIMITS + 1), metavar="N")
    parser.add_argument(
        "--faults", nargs="+", choices=FAULTS, default=[*FAULTS], metavar="FAULT", help=", ".join(FAULTS)
    )
    parser.option("--clusters", 2, "share the faults", choices=range(1, 9), metavar="N")
    parser.option("--load", False, "saturate all cores meanwhile")
    parser.option("--idle", 60.0, "seconds without a fault")
    parser.add_argument("--off", nargs="+", choices=[*FAULTS, "all"], metavar="FAULT", help="run without the healer")
    parser.option("--cut-off", 600.0, "seconds after which a fault without the healer is cut off")
    parser.option("--parts", Path("build/soak-healing"), "the folder for the figures without the healer")
    options = parser.parse_args(arguments)
    result = asyncio.run(_soak(options))
    return report(options.json, result, verdict(result))
