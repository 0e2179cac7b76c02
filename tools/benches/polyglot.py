"""`bench polyglot`: tasks a second with a TypeScript client and worker, beside BullMQ on a Redis that syncs each write.

The client waits for each result. `lone` has one task in flight, `loaded` has 256, and `batched` has four batches of
500. `fdn_1` and BullMQ keep one copy, and `fdn` keeps three. The systems take turns, and each figure is the median.
"""

import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.hosting.processes.launcher import launch
from fdn.testing import ProcessCluster, eventually
from tools.benches.peers import environment, machine, servers
from tools.clients.typescript_build import build
from tools.progress import StepFailedError
from tools.runs import SOME, RunParser, Targets, announce, report, say

__all__ = ("run", "verdict")

_ROOT: Final = Path(__file__).parents[2]
_BULLMQ: Final = "bullmq@6.9.0"
_COPIES: Final = {"fdn_1": 1, "fdn": 3}
_LOADS: Final = ("lone", "loaded", "batched")
_CLIENT_S_MAX: Final = 300.0

verdict: Final = Targets({"tasks_per_s.*.*": SOME, "to_bullmq.*.*": SOME})


def run(arguments: Sequence[str]) -> int:
    """Measure the systems in turns, and print the rates and their ratios."""
    parser = RunParser("bench polyglot", __doc__, json_file=True)
    parser.option("--seconds", 4.0, "of each load", least=0.1)
    parser.option("--rounds", 3, "the runs of each system", least=1)
    options = parser.parse_args(arguments)
    result: dict[str, Any] = {"peer": _BULLMQ}
    runs: dict[str, list[dict[str, int]]] = {name: [] for name in (*_COPIES, "bullmq")}
    with tempfile.TemporaryDirectory(prefix="fdn-polyglot-") as folder, contextlib.redirect_stdout(sys.stderr):
        [program] = build(Path(folder), Path(__file__).with_name("polyglot_load.mjs"))
        redis = _install_peer(Path(folder))
        with machine.watched() as result["machine"]:
            for name in [*runs] * options.rounds:
                say(f"measuring {name}")
                with _nodes(_COPIES[name]) if name in _COPIES else servers.synced_redis(redis) as address:
                    runs[name].append(
                        announce(name, _measure(program, name.partition("_")[0], address, options.seconds))
                    )
    rates = {name: {load: statistics.median_low(it[load] for it in runs[name]) for load in _LOADS} for name in runs}
    result["tasks_per_s"] = rates
    result["to_bullmq"] = {
        name: {load: round(rates[name][load] / rates["bullmq"][load], 2) for load in _LOADS} for name in _COPIES
    }
    return report(options.json, result, verdict(result))


def _install_peer(folder: Path) -> str:
    """Let the programs in `folder` import BullMQ, and return the path of the Redis server."""
    if reason := environment.ensure_all(_ROOT, ["bullmq"])[1].get("bullmq"):
        raise StepFailedError(reason)
    prefix = _ROOT / ".venv" / "components" / "bullmq"
    options = ("--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund")
    subprocess.run(
        ["npm", "install", "--prefix", prefix, *options, _BULLMQ, "ioredis@5"], stdout=sys.stderr, check=True
    )
    (folder / "node_modules" / "bullmq").symlink_to(prefix / "node_modules" / "bullmq")
    return environment.server_program(_ROOT, "bullmq")


@contextlib.contextmanager
def _nodes(copies: int) -> Iterator[str]:
    """Run nodes that each hold every partition on disk, and yield the first node's endpoint."""
    with ProcessCluster(name="bench") as cluster:
        first = cluster.start(copies, "--expect", str(copies))[0]
        with first.client() as client:
            client.submit("add_one", value=0, after="1d")

            def is_stored() -> bool:
                rows = client.call("fdn.partition.ls", {}, channel="coordination")
                return all(len(row["holders"]) == copies and row["storage"] == "disk" for row in rows)

            eventually("each node has each partition", is_stored, 60)
        yield first.endpoint


def _measure(program: Path, system: str, address: str, seconds: float) -> dict[str, int]:
    with launch(["node", program, system, "worker", address], stdout=sys.stderr):
        client: list[str | Path] = ["node", program, system, "client", address, str(seconds)]
        rates: dict[str, int] = json.loads(subprocess.check_output(client, timeout=_CLIENT_S_MAX))
    return rates
