"""`soak streams`: harms the processes and disks around a durable stream under traffic, and checks every event.

Each lap kills publishers, subscribers, the leader and all nodes; freezes a consumer and the leader's disk; flips a bit
in every kind of stored file; restores an older directory; and replaces all machines. `pause_s` is the longest time
without an acknowledgement for each kind of fault. It includes the time for which the soak keeps a majority down.
"""

import collections
import contextlib
import itertools
import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.services.log.incidents import read_incidents
from fdn.services.log.store import FILE, StreamStore
from fdn.testing import ProcessCluster, eventually
from tools.runs import NONE, SOME, RunParser, Targets, report, say
from tools.soaks.store_faults import ENVIRONMENT, StoreFaults, StreamFaults

__all__ = ("lines_of", "run", "soak", "tally", "verdict")

_STALL_S: Final = 60.0  # without progress; after that, the missing events are lost

_Lines = Sequence[str]


verdict: Final = Targets(
    {
        "acknowledged": SOME,
        "faults": SOME,
        "lost": NONE,
        "diverged": NONE,
        "stored_twice": NONE,
        "out_of_order": NONE,
        "again_unmarked": NONE,
        "begun_stale": NONE,
    }
)


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if a guarantee was broken."""

    def judge(cluster: ProcessCluster, faults: StoreFaults) -> dict[str, Any]:
        return _wait_for_handlers(cluster, faults) | {"diverged": _diverged(faults)}

    return soak(arguments, "streams", __doc__, StreamFaults, ENVIRONMENT, judge, verdict)


def soak(
    arguments: Sequence[str],
    name: str,
    description: str,
    faults_kind: type[StoreFaults],
    environment: Mapping[str, str],
    judge: Callable[[ProcessCluster, StoreFaults], dict[str, Any]],
    verdict: Targets,
) -> int:
    """Cause the faults that the arguments select, stop the publishers, print the figures, and return the status."""
    parser = RunParser(f"soak {name}", description)
    parser.option("--minutes", 5.0, "of traffic; each fault happens at least once")
    parser.add_argument("--only", action="append", metavar="KIND", help="cause only this kind of fault; repeatable")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="selects victims and bits")
    parser.new_folder()
    options = parser.parse_args(arguments)
    with ProcessCluster(options.folder, environment=environment) as cluster:
        faults = faults_kind(cluster, random.Random(options.seed))
        kinds = list(dict.fromkeys(kind for kind, _ in faults.lap()))
        if unknown := set(options.only or ()) - set(kinds):
            parser.error(f"there is no fault {min(unknown)}; the faults are {', '.join(kinds)}")
        windows = _cause_in_laps(cluster, faults, options.only or kinds, options.minutes * 60)
        for node in faults.publishers:
            node.stop()
        result = judge(cluster, faults) | {
            "seed": options.seed,
            "repairs": faults.repairs,
            "faults": collections.Counter(kind for kind, _, _ in windows),
            "pause_s": _pauses(lines_of(cluster, "acknowledged"), windows),
            "handling_pause_s": _pauses(lines_of(cluster, "handled"), windows),
            "flipped": sorted(faults.flipped),
        }
    return report(options.json, result, verdict(result))


def tally(acknowledged: _Lines, stored: _Lines, handled: _Lines, begun: _Lines = ()) -> dict[str, int]:
    """Compare the publishers' and a replay's lines `KEY NUMBER` with the handlers' lines `KEY NUMBER ATTEMPT`."""
    first_runs = [(key, number) for key, number, attempt, *_ in map(str.split, handled) if attempt == "1"]
    wanted, kept, seen = ({tuple(line.split()[:2]) for line in lines} for lines in (acknowledged, stored, handled))
    return {
        "acknowledged": len(acknowledged),
        "lost": len(wanted - (kept & seen)),
        "handled": len(seen),
        "handled_again": len(handled) - len(seen),
        "stored": len(stored),
        "stored_twice": len(stored) - len(kept),
        "out_of_order": sum(step > 1 for step, _ in _steps(handled)),
        "again_unmarked": len(first_runs) - len(set(first_runs)),
        "begun_stale": sum(step < 0 and attempt == "1" for step, attempt in _steps(begun)),
    }


def _steps(lines: _Lines) -> Iterator[tuple[int, str]]:
    """Yield the distance of each run from its key's highest number so far, and the run's attempt."""
    highest = dict[str, int]()
    for key, number, attempt, *_ in map(str.split, lines):
        yield int(number) - highest.get(key, 0), attempt
        highest[key] = max(int(number), highest.get(key, 0))


def _cause_in_laps(
    cluster: ProcessCluster, faults: StoreFaults, kinds: Sequence[str], seconds: float
) -> list[tuple[str, float, float]]:
    """Returns the kind, the start and the end of each fault."""
    windows: list[tuple[str, float, float]] = []
    _wait_for_progress(cluster)
    began = time.monotonic()
    for lap in itertools.count():
        for kind, cause in faults.lap():
            if lap and time.monotonic() - began >= seconds:
                return windows
            if kind in kinds:
                start, count = time.monotonic(), len(lines_of(cluster, "acknowledged"))
                say(f"soak: {start - began:.0f} s, {count} acknowledged; {kind}")
                cause()
                faults.mend()
                _wait_for_progress(cluster)
                windows.append((kind, start, time.monotonic()))
    return windows


def lines_of(cluster: ProcessCluster, name: str) -> list[str]:
    """Return the whole lines that the nodes have recorded under a name."""
    file = cluster.folder / f"{name}.txt"
    return file.read_text("ascii").split("\n")[:-1] if file.exists() else []


def _wait_for_progress(cluster: ProcessCluster) -> None:
    def grow(file: Path) -> None:
        before = file.stat().st_size if file.exists() else 0
        eventually(f"more events are {file.stem}", lambda: file.exists() and file.stat().st_size > before, _STALL_S)

    grow(cluster.folder / "acknowledged.txt")
    grow(cluster.folder / "handled.txt")


def _wait_for_handlers(cluster: ProcessCluster, faults: StoreFaults) -> dict[str, int]:
    with faults.stores[0].client() as client:
        stored = ["{} {}".format(*event.payload) for event in client.replay("orders.>")]
    handled, progress_at = 0, time.monotonic()
    while True:
        found = tally(
            lines_of(cluster, "acknowledged"), stored, lines_of(cluster, "handled"), lines_of(cluster, "begun")
        )
        if not found["lost"] or time.monotonic() > progress_at + _STALL_S:
            return found
        if found["handled"] > handled:
            handled, progress_at = found["handled"], time.monotonic()
        time.sleep(0.5)


def _diverged(faults: StoreFaults) -> int:
    """Kill all nodes, and count the committed batches on which the disks differ, and the incidents that they report."""
    for node in (*faults.subscribers, *faults.stores):
        node.kill()
    versions, incidents = collections.defaultdict(set), 0
    for node in faults.stores:
        incidents += len(read_incidents(faults.folder_of(node) / FILE))
        with contextlib.closing(StreamStore(faults.folder_of(node) / FILE, node.id)) as store:
            uid, after = store.open("")[1][0].uid, 0
            committed = store.log_ends()[uid][1]
            while batches := [it for it in store.fetch(uid, after)[1] if it.index <= committed]:
                for batch in batches:
                    versions[batch.index].add(batch)
                after = batches[-1].index
    return incidents + sum(len(each) > 1 for each in versions.values())


def _pauses(lines: _Lines, windows: Sequence[tuple[str, float, float]]) -> dict[str, float]:
    times, longest = sorted(float(line.split()[-1]) for line in lines), dict[str, float]()
    for kind, start, end in windows:
        within = [start, *(at for at in times if start < at < end), end]
        longest[kind] = round(max(longest.get(kind, 0.0), *(b - a for a, b in itertools.pairwise(within))), 1)
    return longest
