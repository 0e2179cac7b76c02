"""`soak incidents`: the planted faults in real clusters with the default timings, and simulated quiet days.

Each cluster has three shop nodes and one edge node, which sends 20 orders a second and keeps its own count. For each
fault, the soak gives the seconds from its start until the headline names it and until the notification arrives, and the
seconds from its cure until each has cleared. The faults of tasks, workflows, actors, children and backups get clusters
of their own. There, a failed task stays listed for 30 s, and a run is long from 20 s on.
"""

import concurrent.futures
import contextlib
import json
import re
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import fdn
from fdn.hosting.processes.launcher import launch
from fdn.testing import ProcessCluster, eventually
from fdn.values.units import parse_duration
from tools.runs import MEASURED, NONE, SOME, Misses, RunParser, Targets, at_most, report, say
from tools.soaks.quiet_days import quiet_days

__all__ = ("FAULTS", "Fault", "ShopCluster", "lanes_of", "run", "summary", "verdict")

_ROOT: Final = Path(__file__).parents[2]
_SHOPS: Final = ("n1", "n2", "n3")
_LOOK_S: Final = 2.0
_LOOKS_MIN: Final = 2  # consecutive polls, for a headline to count as false or wrong
_PATIENCE_S: Final = 180.0
_IDLE_S: Final = 60.0
_STEADY_S: Final = 12.0  # after the start of a fault, from which the headline's figure is compared
_FIGURE_ERROR_MAX: Final = 0.1
_SHARE: Final = r" fails ([\d.]+)% of its calls in the last (\w+)"
_SETTINGS: Final = """
[alerts]
command = "sh -c 'cat >> sent'"
memory_bytes_max = "300MiB"

[streams.orders]
subjects = ["orders.>"]
"""
_WORK_SETTINGS: Final = """
[tasks]
failure_window_s = 30
long_run_s = 20

[backup]
dir = "backups"
every_s = 30
"""


class Fault(NamedTuple):
    """One planted fault.

    Attributes:
        problem: The id of the problem that names the true cause, as a regular expression.
        words: What the headline must say, as a regular expression.
        nodes: The nodes on which `flag` is planted.
        flag: The name that the app looks for; empty for the name of the fault.
        also: Other problems that are true during this fault.
        cost_s: The expected duration, for spreading the faults over the clusters.
        of_work: Whether the fault needs the app with tasks, workflows, actors and children.
        submits: The task that begins the fault.
    """

    problem: str
    words: str
    nodes: tuple[str, ...] = ()
    flag: str = ""
    also: str = "$^"
    cost_s: float = 60.0
    notifies: bool = True
    of_work: bool = False
    submits: str = ""


def _of_work(problem: str, words: str, **fields: Any) -> Fault:
    return Fault(problem, words, **{"nodes": _SHOPS, "of_work": True, **fields})


# Faults that need an undisturbed past come first, and those that restart nodes come last.
FAULTS: Final = {
    "all_instances_slow": Fault("service_slow:payments", "payments is .* slower", _SHOPS, "slow", cost_s=90),
    "slow_instance": Fault("instance_worse:payments@n2", "payments on n2 is slower", ("n2",), "slow", cost_s=130),
    "traffic_stops": Fault("traffic_stopped:orders", "orders has had no calls", ("edge",), notifies=False),
    "memory_leak": Fault("resource_full:memory@n1", "n1 .* memory", ("n1",), cost_s=110),
    "descriptor_leak": Fault("resource_full:descriptors@n3", "n3 .* descriptors", ("n3",), cost_s=100),
    "consumer_behind": Fault("group_behind:orders/billing", "group billing .* behind", _SHOPS, cost_s=115),
    "queue_grows": Fault("queue_backlog:invoices", "queue invoices has", _SHOPS, cost_s=115),
    "lock_held": Fault("lock_held:books", "lock books has been held", ("edge",), cost_s=80),
    "dead_letters": Fault("dead_letters:orders/mail", "group mail .* dead letter", _SHOPS, cost_s=80),
    "blocked_loop": Fault("loop_stalls:n2", "loop of n2 was blocked", ("n2",), also="node_unwell:n2", cost_s=45),
    "bad_release": Fault("error_budget:payments", "payments fails .*; last change: release", cost_s=45),
    "dependency_raises": Fault("error_budget:stock", "stock fails", _SHOPS, cost_s=45),
    "outage_after_release": Fault("error_budget:stock", "stock fails", _SHOPS, "dependency_raises", cost_s=55),
    "large_cache": Fault("resource_full:memory@n2", "n2 .* memory", ("n2",), cost_s=80),
    "retry_storm": Fault("retry_storm:payments", "retries add .* payments", _SHOPS, also="error_budget:payments"),
    "kill": Fault("node_gone:n3", "n3 is dead", also="node_unwell:n3", cost_s=35),
    "sigstop": Fault("node_gone:n2", "n2 is dead", also="node_unwell:n2", cost_s=35),
    "crash_loop": Fault("crash_loop:n1", "n1 crashed and restarted", also="node_(gone|unwell):n1", cost_s=75),
    "stopped_subscription": Fault("subscription_stopped:mail@n[123]", "subscription mail .* has stopped", cost_s=50),
    "task_hangs": _of_work("task_run_long:export", "task export went on", submits="export"),
    "schedule_hangs": _of_work("task_schedule_late:sync", "task sync .*(late|went on)", also="task_run_long:sync"),
    "schedule_fails": _of_work("task_failures:report", "named report failed", cost_s=70),
    "workers_gone": _of_work(
        "task_without_node:print_label", "no node can run task print_label", submits="print_label"
    ),
    "workflow_parked": _of_work("workflow_parked:fulfil", "fulfil cannot go on", submits="fulfil", also=".*:fulfil"),
    "hot_actor": _of_work("hot_key:cart/sale", "cart/sale is hot", nodes=("edge",), also="error_budget:cart"),
    "state_unreadable": _of_work("actor_state_unreadable:wallet", "wallet/ada .* cannot read its state", cost_s=80),
    "child_crashes": _of_work("restart_storm:crawl", "supervisor crawl made", cost_s=120),
    "worker_memory": _of_work("task_failures:resize", "named resize failed", submits="resize"),
    "backup_fails": _of_work(
        "backup_failed",
        "backup .* has failed|setting backup.dir .* will fail",
        also="backup_old|setting_unusable:backup.dir@.*",
        cost_s=110,
    ),
    "long_job": _of_work(
        "node_gone:n[123]",
        "is wedged by task month_end",
        submits="month_end",
        also="node_unwell:n[123]|task_run_long:month_end",
    ),
}
_INNOCENT: Final = ("small_cache", "signal_never_comes")  # these must raise no alarm
_QUIET: Final = ("idle", *_INNOCENT, "rolling_restart", "quiet_days")
_WATCHED: Final = _QUIET[:-1]
_WITH_FIGURE: Final = ("consumer_behind", "queue_grows")  # the notification always states a figure to compare


class ShopCluster:
    """One cluster under load, and the record of its headlines and notifications."""

    def __init__(self, cluster: ProcessCluster, stack: contextlib.ExitStack, *, has_work: bool = False) -> None:
        self._cluster = cluster
        (cluster.folder / "fdn.toml").write_text(_SETTINGS + _WORK_SETTINGS * has_work)
        (cluster.folder / "backups").mkdir()
        cluster.environment["FDN_CLUSTER"] = cluster.name
        self._sent = cluster.folder / "sent"
        self._sent.touch()
        cluster.start(
            3, "--expect", "3", app=f"tools.soaks.incidents_{'work' if has_work else 'app'}:shop", names=_SHOPS
        )
        cluster.start(1, app="tools.soaks.incidents_app:edge", names=["edge"])
        self._client = stack.enter_context(cluster["edge"].client())
        self._looked_at = 0.0
        self._notifications: list[dict[str, Any]] = []
        self._unresolved: list[tuple[dict[str, Any], str, float]] = []
        eventually("the groups exist", lambda: len(self._groups()) == 2)
        self._plant(["edge"])
        if has_work:
            cluster.start(1, "--stateless", app="tools.soaks.incidents_work:labels", names=["w1"])
            self._client.spawn(fdn.Supervisor("crawl", fdn.Child("crawler")))
        gives_up_at = time.monotonic() + _PATIENCE_S
        while not (sentence := self._look()["status"]["sentence"]).startswith("All is well"):
            if time.monotonic() > gives_up_at:
                raise SystemExit(f"soak: the cluster is not well before any fault: {sentence}")

    def stay_quiet(self, steps: Sequence[Callable[[], object]], seconds: float) -> dict[str, Any]:
        """Watch while the steps run on another thread, and for `seconds` afterwards. Every alarm is false."""
        known, alarms, streak, looks = len(self._read_sent()), [], 0, 0
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            work, ends_at = pool.submit(lambda: [step() for step in steps]), time.monotonic() + seconds
            while time.monotonic() < ends_at:
                ends_at = ends_at if work.done() else time.monotonic() + _LOOK_S + seconds
                status = self._look()["status"]
                streak, looks = (streak + 1) * (status["level"] != "ok"), looks + 1
                alarms += [status["sentence"]] * (streak == _LOOKS_MIN)
            work.result()
        alarms += [it["text"] for it in self._read_sent()[known:] if it["event"] == "firing"]
        return {"looks": looks, "false": alarms}

    def roll(self) -> dict[str, Any]:
        """Restart each shop node in order."""
        steps = [step for name in _SHOPS for step in (self._cluster[name].restart, lambda: time.sleep(5))]
        return self.stay_quiet(steps, 20)

    def bear(self, name: str) -> dict[str, Any]:
        """Do something that only looks like a fault."""
        if name == "signal_never_comes":
            return self.stay_quiet([lambda: self._client.submit("await_courier")], 30)
        return self.stay_quiet(
            [lambda: self._plant(["n3"], name), lambda: time.sleep(50), lambda: self._plant(["n3"])], 4
        )

    def suffer(self, name: str) -> dict[str, Any]:
        """Plant a fault, wait until it is reported, cure it, and wait until the headline has cleared."""
        fault, known = FAULTS[name], len(self._read_sent())
        result: dict[str, Any] = dict.fromkeys(("headline_s", "notification_s", "headline_cleared_s", "resolved_s"))
        wrong, errors, streak = result.setdefault("wrong", []), [], 0
        base, began, crashed_at = self._backlog(name), time.time(), 0.0
        self._begin(name)
        planted = time.time()  # a command takes a moment
        while time.time() - began < _PATIENCE_S:
            page, now = self._look(), time.time()
            sentence, first = page["status"]["sentence"], next(iter(page["needs"]), "")
            if re.search(fault.words, sentence) and result["headline_s"] is None:
                result |= {"headline_s": round(now - began, 1), "headline": sentence}
            streak = (streak + 1) * bool(first and not self._is_true(name, first, sentence))
            wrong += [sentence] * (streak == _LOOKS_MIN)
            figures = " ".join([sentence, *(text for need in page["needs"].values() for text in need["below"])])
            if now - planted > _STEADY_S and (error := self._share_error(name, figures, now, planted)) is not None:
                errors.append(error)
            fired = [it for it in self._read_sent()[known:] if it["event"] == "firing"]
            told = next((it for it in fired if re.fullmatch(fault.problem, it["alert"]["id"])), None)
            if result["headline_s"] is not None and (told or not fault.notifies):
                break
            if name == "crash_loop" and now - crashed_at > 8:
                crashed_at = now
                self._cluster["n1"].kill()
                self._cluster["n1"].start()
        if told is not None:
            result |= {"notification_s": round(told["arrived_at"] - began, 1), "notification": told["alert"]["text"]}
            if name in ("consumer_behind", "queue_grows"):
                stated, true = next(iter(told["alert"]["numbers"].values())), self._backlog(name) - base
                errors.append(abs(stated - true) / true)
        errors += filter(None, (self._share_error(name, it["text"], it["at"], planted) for it in fired))
        cured = time.time()
        self._cure(name)
        while time.time() - cured < _PATIENCE_S and result["headline_cleared_s"] is None:
            if self._look()["status"]["sentence"].startswith("All is well"):
                result["headline_cleared_s"] = round(time.time() - cured, 1)
        fired = [it for it in self._read_sent()[known:] if it["event"] == "firing"]
        wrong += [it["text"] for it in fired if not (fault.notifies and self._is_true(name, it["alert"]["id"], ""))]
        self._unresolved += [(result, it["alert"]["id"], cured) for it in fired]
        result["figure_error"] = round(max(errors), 3) if errors else None
        return result

    def await_resolved(self, problems: str = ".*") -> None:
        """Wait for the notifications that end the open alerts with matching ids, and note their seconds."""
        for result, alert, cured in [it for it in self._unresolved if re.fullmatch(problems, it[1])]:
            self._unresolved.remove((result, alert, cured))
            while True:
                ends = (it for it in self._read_sent() if it["event"] == "resolved" and it["alert"]["id"] == alert)
                if end := next((it for it in ends if it["at"] > cured), None):
                    result["resolved_s"] = max(result["resolved_s"] or 0, round(end["arrived_at"] - cured, 1))
                    break
                if time.time() - cured > _PATIENCE_S:
                    result["never_resolved"] = alert
                    _say(f"{alert} was not resolved:\n{self._command('alerts', 'history')}")
                    break
                time.sleep(0.5)

    def _begin(self, name: str) -> None:
        fault = FAULTS[name]
        if name == "outage_after_release":
            self._command("config", "set", "payments.note=sale")
            time.sleep(5)
        elif name == "state_unreadable":
            self._client.actor("wallet", "ada").pay()
            self._client.actors.stop("wallet", "ada")
        self._plant(fault.nodes, fault.flag or name)
        match name:
            case "workers_gone":
                self._cluster["w1"].stop()
            case "state_unreadable":
                with contextlib.suppress(fdn.Error):
                    self._client.actor("wallet", "ada").pay()
            case "backup_fails":
                (self._cluster.folder / "backups").rename(self._cluster.folder / "moved")
                (self._cluster.folder / "backups").touch()
            case "long_job":
                (self._cluster.folder / name).touch()
            case "bad_release":
                self._command("config", "set", "payments.bank=backup")
            case "kill":
                self._cluster["n3"].kill()
            case "sigstop":
                self._cluster["n2"].pause()
            case "stopped_subscription":
                self._ask("fdn.stream.group.delete", {"stream": "orders", "group": "mail"})
        if fault.submits:
            self._client.submit(fault.submits)

    def _cure(self, name: str) -> None:
        (self._cluster.folder / "long_job").unlink(missing_ok=True)
        self._plant(() if name == "long_job" else FAULTS[name].nodes)
        match name:
            case "workers_gone":
                self._cluster["w1"].start()
            case "workflow_parked":
                self._client.tasks.retry_all("fulfil", state="scheduled")
            case "backup_fails":
                (self._cluster.folder / "backups").unlink()
                (self._cluster.folder / "moved").rename(self._cluster.folder / "backups")
            case "bad_release":
                self._command("config", "rollback")
            case "kill":
                self._cluster["n3"].start()
            case "sigstop":
                self._cluster["n2"].resume()
            case "stopped_subscription":
                for node in _SHOPS:
                    self._cluster[node].restart()

    def _is_true(self, name: str, problem: str, sentence: str) -> bool:
        blames_a_change = "last change" in sentence and name != "bad_release"
        return not blames_a_change and bool(re.fullmatch(f"{FAULTS[name].problem}|{FAULTS[name].also}", problem))

    def _share_error(self, name: str, text: str, at: float, began: float) -> float | None:
        """Compare a stated error share with the edge's count, in the stated window and since the fault began."""
        # The edge counts orders. A callee has the same share only if it alone fails, and is not retried.
        service = "" if name in ("bad_release", "dependency_raises") else "orders"
        if (stated := re.search(service + _SHARE, text)) is None:
            return None
        starts = at - parse_duration(stated[2]), max(began + 2, at - 10)
        outcomes = [line.split() for line in (self._cluster.folder / "outcomes").read_text().split("\n")[:-1]]
        windows = ([int(failed) for ended, failed in outcomes if start <= float(ended) <= at] for start in starts)
        return max((abs(float(stated[1]) / 100 - statistics.fmean(it)) for it in windows if it), default=None)

    def _backlog(self, name: str) -> int:
        sent, done = ("queued", "invoiced") if name == "queue_grows" else ("published", "billed")
        counts = [self._client.call(f"counts@{node}") for node in ("edge", *_SHOPS)]
        return sum(int(it.get(sent, 0) - it.get(done, 0)) for it in counts)

    def _look(self) -> Any:
        while (wait_s := self._looked_at + _LOOK_S - time.monotonic()) > 0:
            time.sleep(min(0.2, wait_s))
            self._read_sent()
        self._looked_at = time.monotonic()
        with contextlib.suppress(fdn.Unreachable, fdn.DeadlineExceeded):  # on a busy machine, one poll may fail
            return self._ask("fdn.dashboard.overview", {})
        return self._ask("fdn.dashboard.overview", {})

    def _read_sent(self) -> list[dict[str, Any]]:
        lines = self._sent.read_text().split("\n")[len(self._notifications) : -1]
        self._notifications += [json.loads(line) | {"arrived_at": time.time()} for line in lines]
        return self._notifications

    def _plant(self, nodes: Sequence[str], *flags: str) -> None:
        for node in nodes:
            self._client.call(f"plant@{node}", ["load", *flags])

    def _groups(self) -> Any:
        with contextlib.suppress(fdn.Error):
            return self._ask("fdn.stream.groups", {"stream": "orders"})
        return []

    def _ask(self, request: str, payload: Any) -> Any:
        return self._client.call(request, payload, channel="coordination")

    def _command(self, *words: str) -> str:
        target = "--join", self._cluster["edge"].endpoint, "--timeout", "30s"
        if (done := self._cluster.command(*words, *target)).returncode:
            raise AssertionError(f"fdn {' '.join(words)} failed: {done.stderr}")
        return done.stdout


def run(arguments: Sequence[str]) -> int:
    """Print the result; 1 when a fault is missed or misnamed, a figure is wrong, or an alarm is false."""
    parser = RunParser("soak incidents", __doc__)
    names = [*FAULTS, *_QUIET]
    parser.add_argument("--only", action="append", choices=names, metavar="FAULT", help=f"one of {', '.join(names)}")
    parser.option("--clusters", 2, "for each of the two apps; each takes a third of a core", least=1)
    parser.option("--days", 180.0, "of simulated quiet", least=0.01)
    options = parser.parse_args(arguments)
    chosen, began = [name for name in names if name in (options.only or names)], time.monotonic()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _interrupt)
    lanes = lanes_of([name for name in chosen if name != "quiet_days"], options.clusters)
    parts = _run_lanes(lanes) if len(lanes) > 1 else [_run_cluster(lane) for lane in lanes]
    found = {name: it for part in parts for name, it in part.items()}
    if "quiet_days" in chosen:
        _say(f"simulating {options.days:g} quiet days")
        found["quiet_days"] = quiet_days(options.days)
    result = summary({name: found[name] for name in chosen}) | {"seconds": round(time.monotonic() - began)}
    return report(options.json, result, verdict(result))


def verdict(result: Mapping[str, Any]) -> Misses:
    """Judge the faults and the quiet periods that were chosen. At least one of them must have run."""
    targets = dict.fromkeys(("missed", "wrong_cause", "not_cleared", "false"), NONE)
    targets["figure_error"] = at_most(_FIGURE_ERROR_MAX)
    targets |= {f"{name}.looks": SOME for name in _WATCHED if name in result}
    targets |= {f"faults.{name}.figure_error": MEASURED for name in _WITH_FIGURE if name in result.get("faults", ())}
    if "quiet_days" in result:
        targets["quiet_days.false_per_week"] = at_most(1)
    if result.keys().isdisjoint(_QUIET):
        targets["faults"] = SOME
    return Targets(targets)(result)


def summary(found: dict[str, Any]) -> dict[str, Any]:
    """Sum up the results of the faults and of the quiet periods."""
    faults = {name: it for name, it in found.items() if name in FAULTS}
    missed = [
        name
        for name, it in faults.items()
        if it["headline_s"] is None or (it["notification_s"] is None and FAULTS[name].notifies)
    ]
    totals = {
        "missed": len(missed),
        "wrong_cause": sum(bool(it["wrong"]) for it in faults.values()),
        "not_cleared": sum(it["headline_cleared_s"] is None or "never_resolved" in it for it in faults.values()),
        "false": sum(len(found[name]["false"]) for name in _WATCHED if name in found),
    }
    figure_error = max((it["figure_error"] or 0.0 for it in faults.values()), default=0.0)
    quiet: dict[str, Any] = {name: found[name] for name in _QUIET if name in found}
    result = {"faults": faults, **quiet, **totals, "figure_error": figure_error}
    return result | {"ok": not verdict(result)}


def lanes_of(names: list[str], clusters: int) -> list[list[str]]:
    """Return the names for each cluster. Every cluster idles first, so `idle` needs no cluster of its own."""
    of_work = [name for name in names if _needs_work(name)]
    others = [name for name in names if name not in of_work]
    if of_work and others == ["idle"]:
        of_work.append(others.pop())
    return _spread(others, clusters) + _spread(of_work, clusters)


def _needs_work(name: str) -> bool:
    return name == "signal_never_comes" or (name in FAULTS and FAULTS[name].of_work)


def _spread(names: list[str], count: int) -> list[list[str]]:
    """Give each cluster about the same time. Faults with a common alert go to different clusters where possible."""
    lanes: list[list[str]] = [[] for _ in range(count)]

    def cost_s(name: str) -> float:
        return FAULTS[name].cost_s if name in FAULTS else 45.0 * (name != "idle")

    for name in sorted(names, key=cost_s, reverse=True):
        min(lanes, key=lambda lane: (sum(map(cost_s, lane)), len(lane))).append(name)
    return [sorted(lane, key=names.index) for lane in lanes if lane]


def _run_lanes(lanes: list[list[str]]) -> list[dict[str, Any]]:
    """Run each cluster under a process of its own, and begin each with the idle minute."""
    idle = ["idle"] * any("idle" in lane for lane in lanes)
    with contextlib.ExitStack() as stack:
        processes = []
        for lane in lanes:
            only = [f"--only={name}" for name in (*idle, *lane)]
            command = [sys.executable, "-m", "tools.soaks.incidents", "--clusters=1", "--json", *only]
            processes.append(launch(command, cwd=_ROOT, stdout=subprocess.PIPE))
            stack.callback(processes[-1].stop)
        outputs = [process.communicate()[0] for process in processes]
    if not all(outputs):
        raise SystemExit("soak: a cluster has failed; its error is above")
    parts = [it["faults"] | {name: it[name] for name in _QUIET if name in it} for it in map(json.loads, outputs)]
    if idle:
        periods = [part.pop("idle") for part in parts]
        false = [text for it in periods for text in it["false"]]
        parts.append({"idle": {"looks": sum(it["looks"] for it in periods), "false": false}})
    return parts


def _run_cluster(names: list[str]) -> dict[str, Any]:
    found = {}
    with ProcessCluster() as cluster, contextlib.ExitStack() as stack:
        shop = ShopCluster(cluster, stack, has_work=any(map(_needs_work, names)))
        _say("idling under load")
        idle = shop.stay_quiet([], _IDLE_S)  # also the baseline against which "slow" and "stopped" are judged
        for name in names:
            if name in FAULTS:
                shop.await_resolved(f"{FAULTS[name].problem}|{FAULTS[name].also}")
                _say(f"planting {name}")
                found[name] = shop.suffer(name)
                _say(f"{name}: {found[name]}")
                time.sleep(_STEADY_S)  # so that the next fault begins in a window of its own
            else:
                found[name] = idle if name == "idle" else shop.bear(name) if name in _INNOCENT else shop.roll()
        shop.await_resolved()
    return found


def _interrupt(number: int, frame: object) -> None:
    """End once, so that a second signal cannot cut the clean-up short."""
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, signal.SIG_IGN)
    sys.exit(128 + number)


def _say(text: str) -> None:
    say(f"soak: {text}")


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
