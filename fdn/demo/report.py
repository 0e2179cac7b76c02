"""The demonstration's report: a JSON object for programs, or one line per check for people.

A *promise* is a property that the demonstration checks, such as "no file is lost".
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from fdn.demo.merged_index import MergedIndex

__all__ = ("DETECT_MS_MAX", "PROMISES", "DemoReport")

DETECT_MS_MAX = 1000.0

# The name and the printed text of each promise, in the order of the output.
PROMISES: Mapping[str, str] = {
    "formed": "every node saw every other",
    "channels_answer": "all four channels to every node answered a ping",
    "calls_take_turns": "calls were answered by every node in turn",
    "detected": f"the killed node was dead in every view within {DETECT_MS_MAX:.0f} ms",
    "nobody_else_dead": "no other node was ever taken for dead",
    "work_went_on": "files were indexed while it was gone",
    "rejoined": "it came back as the same node, in its next generation, in every view",
    "worked_again": "it was given files again",
    "tasks_survived": "the killed node's tasks ran again, and every task succeeded",
    "no_file_lost": "every file is in the index",
    "none_counted_twice": "the nodes' shares add up to the number of files",
    "digests_equal": "every digest and count is the one that a single process found",
    "query_complete": "the index asked through the cluster gives all of it",
}


@dataclasses.dataclass(slots=True)
class DemoReport:
    """The demonstration's measurements. All durations are wall time.

    Attributes:
        pids: Each node's process id, by name. The restarted node has its new id.
        killed: The victim's name and node id, and its process ids before and after the restart.
        form_s: The time from the first process's start until every node saw all others.
        rtt_ms: The round trip times, by channel and node.
        detect_ms: For each node, the time from SIGKILL until it saw the victim as dead. Empty if a node never did.
        rejoin_ms: The time from the restart until every node saw the victim as alive, or None.
        index_s: The time to index all files, including the kill, the restart and the repeated work.
        files_per_s: Files indexed per second before the kill.
        gap_ms: The longest time without a result after the kill.
        done_while_dead: Files indexed between the kill and the victim's return.
        dealt_again: Files whose entries were lost with the killed process, and were indexed again.
        query_ms: The time of one query to all nodes.
        reference_s: The time that a single process took for the same files.
        promises: Whether each of `PROMISES` held, by name.
    """

    pids: dict[str, int] = dataclasses.field(default_factory=dict)
    killed: dict[str, Any] = dataclasses.field(default_factory=dict)
    form_s: float = 0.0
    rtt_ms: dict[str, dict[str, float]] = dataclasses.field(default_factory=dict)
    detect_ms: dict[str, float] = dataclasses.field(default_factory=dict)
    rejoin_ms: float | None = None
    index_s: float = 0.0
    files_per_s: float = 0.0
    gap_ms: float = 0.0
    done_while_dead: int = 0
    dealt_again: int = 0
    query_ms: float = 0.0
    reference_s: float = 0.0
    promises: dict[str, bool] = dataclasses.field(default_factory=dict)

    @property
    def all_held(self) -> bool:
        """Whether every promise was checked, and held."""
        return all(self.promises.get(name, False) for name in PROMISES)

    def verdicts(self) -> Sequence[str]:
        """Return one line for each promise, marked "ok" or "FAIL"."""
        return [f"{'ok' if self.promises.get(name) else 'FAIL':<5}{text}" for name, text in PROMISES.items()]

    def as_object(self, index: MergedIndex, root: str) -> dict[str, Any]:
        """Return the report as a JSON object, with one row for each file."""
        files = [
            {
                "path": path,
                "digest": result.entry.digest,
                "node": result.node,
                "bytes": result.entry.size,
                "functions": result.entry.functions,
                "classes": result.entry.classes,
                "imports": result.entry.imports,
                "names": len(result.entry.names),
                "error": result.entry.error,
            }
            for path, result in sorted(index.results.items())
        ]
        return {
            "event": "demo",
            "held": self.all_held,
            "promises": {name: self.promises.get(name, False) for name in PROMISES},
            "pids": self.pids,
            "killed": self.killed,
            "times": {
                "form_s": self.form_s,
                "index_s": self.index_s,
                "detect_ms": max(self.detect_ms.values(), default=None),
                "detect_ms_by_view": self.detect_ms,
                "rejoin_ms": self.rejoin_ms,
                "gap_ms": self.gap_ms,
                "query_ms": self.query_ms,
                "single_process_s": self.reference_s,
            },
            "files_per_s": self.files_per_s,
            "rtt_ms": self.rtt_ms,
            "by_node": index.by_node(),
            "done_while_dead": self.done_while_dead,
            "dealt_again": self.dealt_again,
            "root": root,
            "files_count": len(files),
            "files": files,
        }
