"""`soak tasks`: causes the faults of `soak streams` around stored tasks, and checks every task.

Each run of a task returns a token of its own. `lost` counts the acknowledged tasks that did not end with the token of
one of their runs. `two_results` counts the tasks for which the submitter and the final reading got different tokens.
`resumed_s` is the time from a node's SIGKILL until an interrupted task begins again. `diverged` counts the partitions
whose copies hold different rows, and the incidents that the nodes report.

Further faults are a rollout that halts, and five deaths of the nodes that run one healthy task. `stuck` counts the
names whose work stood still for a minute after a fault, or at the end, although no problem named them. `out_of_order`
counts the runs of an `ordered` key that began after a later task of that key.

A run must acknowledge 1,000 tasks, and a kill must interrupt at least one task.
"""

import collections
import contextlib
import hashlib
import os
import random
import statistics
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from fdn.cli.connection import send_request
from fdn.errors import Error
from fdn.services.log.incidents import read_incidents
from fdn.services.partitions.requests import ListPartitions
from fdn.services.partitions.store import FILE, PartitionStore
from fdn.services.partitions.tenant import partition_of
from fdn.sync import Client
from fdn.testing import NodeProcess, ProcessCluster, eventually
from tools.runs import NONE, SOME, Targets, at_least, at_most, say
from tools.soaks.store_faults import ENVIRONMENT, StoreFaults
from tools.soaks.streams import lines_of, soak
from tools.soaks.tasks_app import LONG_ENDS, NAMES, OPTIONS, ship

__all__ = ("out_of_order", "resumptions", "run", "tally", "verdict")

# A short log makes returning copies take snapshots, and a short wait makes the leaders move often.
_ENVIRONMENT: Final = {**ENVIRONMENT, "FDN_PARTITIONS__LOG_BYTES": "20000", "FDN_PARTITIONS__BALANCE_AFTER_S": "3"}
_STALL_S: Final = 60.0  # without progress; after that, the missing tasks are lost
_QUIET_S: Final = 3.0  # for the followers to get the last batches
_RUN_S_MAX: Final = 2.0  # an unfinished run that began earlier was not interrupted by this kill
_DEATHS: Final = 5  # more than `tasks.crashes_max`
_SPOT_S: Final = 5.0  # from the start of a run to the death of its node; longer than `tasks.probation_s`
_NEW_TASKS: Final = 4
# A notice of a rollout, or an old failure, does not explain why work stands still.
_NO_EXCUSES: Final = ("task_options_differ", "task_failures")


class _TaskFaults(StoreFaults):
    """The faults around the partitions. The storing nodes run tasks too, so a leader's death also interrupts runs.

    Attributes:
        stuck: The names whose work has stood still without a problem.
    """

    STORE, APPS = "partitions", "tools.soaks.tasks_app"

    def __init__(self, cluster: ProcessCluster, rng: random.Random) -> None:
        self.stuck: list[str] = []
        self._canary: NodeProcess | None = None
        super().__init__(cluster, rng)

    def lap(self) -> Iterator[tuple[str, Callable[[], None]]]:
        yield "halted_rollout", self._halt_rollout
        yield "repeated_deaths", self._die_repeatedly
        yield from super().lap()

    def mend(self) -> None:
        """Also wait until a task of each name has ended."""
        super().mend()
        count = len(lines_of(self._cluster, "handled"))
        self.expect(OPTIONS, lambda name: any(it.startswith(f"{name}/") for it in self._handled(count)))

    def expect(self, names: Iterable[str], goes_on: Callable[[str], object], patience_s: float = _STALL_S) -> None:
        """Wait until the work of each name goes on. Otherwise it is stuck, unless a problem names it."""
        ends_at, left = time.monotonic() + patience_s, list(names)
        while (left := [it for it in left if not goes_on(it)]) and time.monotonic() < ends_at:
            time.sleep(0.5)
        named = {subject for kind, subject in self._problems() if kind not in _NO_EXCUSES} if left else set()
        for name in sorted(set(left) - named):
            say(f"soak: the work of {name} stands still, and no problem names it")
            self.stuck.append(name)

    def _halt_rollout(self) -> None:
        """Start and kill one node of the next version, with tasks that only it takes. Then start and stop it again."""
        if self._canary is None:
            settings = "--config", str(self._cluster.folder / "subscriber.toml")
            (self._canary,) = self._cluster.start(1, *settings, app=f"{self.APPS}:canary", names=["canary"])
        else:
            self._canary.start()
        self.expect(["ship"], lambda name: self._rate_of(name) == "2/s")
        self._canary.kill()
        self.expect(["ship"], lambda name: self._rate_of(name) == "")
        ids = [self._submit(ship, note="new") for _ in range(_NEW_TASKS)]
        self.expect(["ship"], lambda name: ("task_misfit", name) in self._problems())
        self._canary.start()
        self.expect(["ship"], lambda _: set(ids) <= {it.split()[0] for it in self._handled(0)})
        self._canary.stop()
        self.expect(["ship"], lambda name: self._rate_of(name) == "")

    def _die_repeatedly(self) -> None:
        """Kill each node that gets one healthy task, as spot machines end."""
        (ends := self._cluster.folder / LONG_ENDS).unlink(missing_ok=True)
        task = self._submit("long")

        def runs() -> list[str]:
            return [it.split()[2] for it in lines_of(self._cluster, "begun") if it.startswith(f"{task} ")]

        count = 0
        for _ in range(_DEATHS):
            eventually("the healthy task runs again", lambda count=count: len(runs()) > count, _STALL_S)  # type: ignore[misc]
            time.sleep(_SPOT_S)
            count = len(names := runs())
            self._restart(self._cluster[names[-1]])
            super().mend()
        ends.touch()
        self.expect(["long"], lambda _: any(it.startswith(f"{task} ") for it in self._handled(0)))

    def _submit(self, task: Any, **keywords: str) -> str:
        """Store a task as the publishers do, and return its name and id."""
        task_id = os.urandom(6).hex()

        def stored() -> str:
            with contextlib.suppress(Error), self.stores[0].client() as client:
                return f"{client.tasks.submit(task, (1, bytes([1]) * 100), keywords, id=task_id).name}/{task_id}"
            return ""

        name = eventually("the task is stored", stored, _STALL_S)
        with (self._cluster.folder / "acknowledged.txt").open("a", encoding="ascii") as file:
            file.write(f"{name} {time.monotonic():.3f}\n")
        return name

    def _handled(self, start: int) -> list[str]:
        return lines_of(self._cluster, "handled")[start:]

    def _rate_of(self, name: str) -> str | None:
        with contextlib.suppress(Error), self.stores[0].client() as client:
            return client.tasks.counts(name)[0].rate
        return None

    def _problems(self) -> set[tuple[str, str]]:
        with contextlib.suppress(Error), self.stores[0].client() as client:
            return {(it.kind, it.subject) for it in client.problems.ls()}
        return set()

    def _create(self, client: Client) -> None:
        client.submit(NAMES[0], 0, b"")

    def _describe(self, client: Client) -> Sequence[Any]:
        return sorted(send_request(client, ListPartitions()), key=lambda it: it.number != partition_of(NAMES[0]))


_TARGETS: Final = {
    "acknowledged": at_least(1000),
    "results_compared": SOME,
    "faults": SOME,
    "resumed": SOME,
    "resumed_s_p50": at_most(2.0),
    "lost": NONE,
    "two_results": NONE,
    "diverged": NONE,
    "stuck": NONE,
    "out_of_order": NONE,
}
verdict: Final = Targets(_TARGETS)


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if a guarantee was broken."""
    return soak(arguments, "tasks", __doc__, _TaskFaults, _ENVIRONMENT, _judge, verdict)


def tally(
    acknowledged: Iterable[str], handled: Sequence[str], results: Iterable[str], final: Mapping[str, str]
) -> dict[str, int]:
    """Compare the lines `TASK`, and `TASK TOKEN` of runs and of submitters, with each task's final result."""
    wanted = {line.split()[0] for line in acknowledged}
    runs = {(task, token) for task, token, *_ in map(str.split, handled)}
    seen = {(task, token) for task, token, *_ in map(str.split, results)}
    return {
        "acknowledged": len(wanted),
        "lost": sum((task, final.get(task)) not in runs for task in wanted),
        "results_compared": len(seen),
        "two_results": len({task for task, token in seen if final.get(task, token) != token}),
        "ran_again": len(runs) - len({task for task, _ in runs}),
    }


def out_of_order(begun: Iterable[str]) -> int:
    """Count the lines `KEY NUMBER` that follow a higher number of their key."""
    highest, count = collections.defaultdict[str, int](int), 0
    for key, number, *_ in map(str.split, begun):
        count += int(number) < highest[key]
        highest[key] = max(highest[key], int(number))
    return count


def resumptions(begun: Iterable[str], ended: Iterable[str], kills: Iterable[tuple[str, float]]) -> list[float]:
    """Return the seconds from each kill until each interrupted task began again. A run is `TASK TOKEN NODE TIME`."""
    finished, runs = {line.split()[1] for line in ended}, collections.defaultdict(list)
    for task, token, node, at in map(str.split, begun):
        runs[task].append((float(at), node, token))
    return [
        min(later) - killed_at
        for victim, killed_at in kills
        for of_task in runs.values()
        for at, node, token in of_task
        if node == victim and token not in finished and killed_at - _RUN_S_MAX < at <= killed_at
        if (later := [each for each, _, _ in of_task if each > killed_at])
    ]


def _judge(cluster: ProcessCluster, faults: StoreFaults) -> dict[str, Any]:
    assert isinstance(faults, _TaskFaults)
    acknowledged = lines_of(cluster, "acknowledged")
    final = _final_results(faults, tasks := {line.split()[0] for line in acknowledged})
    faults.expect({it.partition("/")[0] for it in tasks - final.keys()}, lambda _: False, 0.0)
    handled = lines_of(cluster, "handled")
    resumed = resumptions(lines_of(cluster, "begun"), handled + lines_of(cluster, "failed"), faults.kills)
    return {
        **tally(acknowledged, handled, lines_of(cluster, "results"), final),
        "stuck": len(faults.stuck),
        "out_of_order": out_of_order(lines_of(cluster, "ordered")),
        "resumed": len(resumed),
        "resumed_s_p50": round(statistics.median(resumed), 2) if resumed else None,
        "resumed_s_max": round(max(resumed), 2) if resumed else None,
        "diverged": _diverged(faults),
    }


def _final_results(faults: StoreFaults, tasks: set[str]) -> dict[str, str]:
    """Read each task's result, and wait for unfinished tasks as long as any task ends."""
    final, progress_at = dict[str, str](), time.monotonic()
    with faults.stores[0].client() as client:
        while tasks - final.keys() and time.monotonic() < progress_at + _STALL_S:
            for task in tasks - final.keys():
                name, _, id = task.partition("/")
                with contextlib.suppress(Error):
                    if (info := client.tasks.get(id, name)).state == "succeeded":
                        final[task], progress_at = info.result, time.monotonic()
            time.sleep(0.5)
    return final


def _diverged(faults: StoreFaults) -> int:
    """Kill all nodes, and compare the rows of the copies whose logs end with the same batch."""
    for node in faults.subscribers:
        node.kill()
    time.sleep(_QUIET_S)
    for node in faults.stores:
        node.kill()
    versions, incidents = collections.defaultdict(list), 0
    for node in faults.stores:
        incidents += len(read_incidents(path := faults.folder_of(node) / FILE))
        with contextlib.closing(PartitionStore(path, node.id, 0)) as store:
            for row in store.open("")[1]:
                _, tip, changes = store.load(row.uid)
                versions[row.name, tip.epoch, tip.index].append(_digest(store, row.uid, changes))
    if not any(len(digests) > 1 for digests in versions.values()):
        raise AssertionError("no two copies end with the same batch, so nothing was compared")
    return incidents + sum(len(set(digests)) > 1 for digests in versions.values())


def _digest(store: PartitionStore, uid: str, changes: Mapping[str, bytes | None]) -> int:
    def hashed(key: str, value: bytes) -> int:
        return int.from_bytes(hashlib.blake2b(key.encode() + b"\0" + value, digest_size=16).digest())

    total, start = sum(hashed(key, value) for key, value in changes.items() if value is not None), ""
    while rows := store.page(uid, start):
        total += sum(hashed(key, value) for key, _, value in rows if key not in changes)
        start = rows[-1][0] + "\0"
    return total
