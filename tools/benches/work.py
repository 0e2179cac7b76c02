"""`bench work`: tasks, workflows and actors beside taskiq and Restate.

Each system syncs its work before it confirms it. `fdn` keeps three copies, and `fdn_keys` also encrypts. `fdn_1` and
each peer keep one. taskiq runs on Redis. The workflow has three steps. The systems take turns, and each figure is the
median of the rounds.
"""

import asyncio
import contextlib
import functools
import json
import operator
import os
import platform
import statistics
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import fdn
from fdn.soak.keyed_cluster import OPERATOR_KEY, KeyedCluster
from fdn.testing import ProcessCluster, eventually
from tools.benches.peers import environment, machine
from tools.benches.peers.work_load import measure_async
from tools.benches.work_app import Counter, add_one, three_steps
from tools.runs import NONE, SOME, RunParser, Targets, announce, report

__all__ = ("run", "verdict")

_ROOT: Final = Path(__file__).parents[2]
_COPIES: Final = {"fdn": 3, "fdn_keys": 3, "fdn_1": 1}
_PEERS: Final = ("taskiq", "restate")  # each runs with its server in a network namespace
_SYSTEMS: Final = (*_COPIES, *_PEERS)
# Each ratio divides a figure of fdn by the same figure of a peer.
_RATIOS: Final = {
    "lone_task_1_to_taskiq": ("fdn_1", "taskiq", "lone", "p50_ms"),
    "lone_task_to_restate": ("fdn", "restate", "lone", "p50_ms"),
    "lone_workflow_to_restate": ("fdn", "restate", "workflow", "lone", "p50_ms"),
    "task_to_taskiq": ("fdn", "taskiq", "loaded", "per_s"),
    "workflow_to_restate": ("fdn", "restate", "workflow", "loaded", "per_s"),
    "actors_to_restate": ("fdn", "restate", "actor", "loaded", "per_s"),
}
_CLIENT_S_MAX: Final = 150.0


verdict: Final = Targets({"failed": NONE, "measured": SOME})


def run(arguments: Sequence[str]) -> int:
    """Measure the chosen systems in turns. A peer that cannot be installed is left out, with the reason."""
    parser = RunParser("bench work", __doc__, json_file=True)
    parser.names("--parts", _SYSTEMS, "the systems (all)", _SYSTEMS)
    parser.option("--quick", False, "rough figures")
    parser.option("--rounds", 3, "the runs of each system; one with --quick", least=1)
    options = parser.parse_args(arguments)
    seconds, rounds = (2.0, 1) if options.quick else (4.0, options.rounds)
    result: dict[str, Any] = {"measured": [], "failed": {}}
    runs: dict[str, list[dict[str, Any]]] = {}
    with contextlib.redirect_stdout(sys.stderr):
        python, result["left_out"] = environment.ensure_all(_ROOT, [it for it in options.parts if it in _PEERS])
        parts = [it for it in options.parts if it not in result["left_out"]]
        with machine.watched() as result["machine"]:
            for name in (it for it in parts * rounds if it not in result["failed"]):
                print(f"measuring {name}", flush=True)
                try:
                    runs.setdefault(name, []).append(announce(name, _system(name, python, seconds)))
                except Exception as error:  # the other parts' figures stay valid
                    traceback.print_exc()
                    result["failed"][name] = repr(error)
    result["measured"] = [it for it in parts if it not in result["failed"]]
    result |= {name: _medians(found) for name, found in runs.items() if found}
    result |= _ratios(result)
    result["compared"] = _compared(runs)
    result["measured_at"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    result["versions"] = {"fdn": fdn.__version__, "python": platform.python_version()}
    result["versions"] |= {name: result[name]["version"] for name in _PEERS if name in result}
    return report(options.json, result, verdict(result))


def _system(name: str, python: Path | None, seconds: float) -> dict[str, Any]:
    if name in _COPIES:
        return _fdn(_COPIES[name], seconds, has_keys=name == "fdn_keys")
    assert python is not None
    program = environment.server_program(_ROOT, name)
    command = [str(python), "-m", f"tools.benches.peers.work_{name}"]
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": str(_ROOT)}
    isolated = environment.isolated([*command, program, str(seconds)])
    printed = subprocess.check_output(isolated, env=variables, timeout=_CLIENT_S_MAX)
    version = environment.versions(python)["restate-sdk" if name == "restate" else name]
    return {"version": version, "copies": 1, **json.loads(printed.splitlines()[-1])}


def _fdn(copies: int, seconds: float, *, has_keys: bool) -> dict[str, Any]:
    with KeyedCluster() if has_keys else ProcessCluster() as cluster:
        app, key_file = "tools.benches.work_app:app", str(cluster.folder / OPERATOR_KEY) * has_keys
        if isinstance(cluster, KeyedCluster):
            cluster.issue_keys([f"n{number}" for number in range(1, copies + 1)])
        nodes = [cluster(1, "--data-dir", f"n{number}.data", app=app)[0] for number in range(1, copies + 1)]
        with nodes[0].client() as client:
            client.kv.put("founded", "yes", timeout=60)
            eventually("each node votes", lambda: _voters(client) == copies, 60)
            client.submit(add_one, 0).result(timeout=60)
            eventually("each node has each partition", lambda: _copies(client) == copies, 60)
        return {"copies": copies, **asyncio.run(_load(nodes[0].endpoint, cluster.name, key_file, seconds))}


def _voters(client: Any) -> int:
    members = client.call("fdn.node.members", channel="coordination")
    return sum((member["standing"] or {}).get("role") in ("leader", "voter") for member in members)


def _copies(client: Any) -> int:
    """Return the smallest number of copies on disk among the partitions."""
    rows = client.call("fdn.partition.ls", {}, channel="coordination")
    return min(len(row["holders"]) if row["storage"] == "disk" else 0 for row in rows)


async def _load(endpoint: str, cluster: str, key_file: str, seconds: float) -> dict[str, Any]:
    async with fdn.Client(endpoint, cluster=cluster, timeout=60, key_file=key_file) as client:

        async def run(function: Callable[..., Any], value: int) -> object:
            return await (await client.submit(function, value)).result()

        task, workflow = functools.partial(run, add_one), functools.partial(run, three_steps)
        return await measure_async(os.getpid(), seconds, task, workflow, lambda key: client.actor(Counter, key).add())


def _medians(runs: Sequence[Any]) -> Any:
    """Return the median of each number in the nested figures of several runs."""
    if isinstance(runs[0], dict):
        return {key: _medians([run[key] for run in runs]) for key in runs[0]}
    return statistics.median_low(runs)


def _ratios(result: dict[str, Any]) -> dict[str, float]:
    ratios = {}
    for name, (own, peer, *path) in _RATIOS.items():
        if own in result and peer in result:
            ours, theirs = (functools.reduce(operator.getitem, path, result[it]) for it in (own, peer))
            ratios[name] = round(ours / theirs, 3)
    return ratios


def _compared(runs: dict[str, list[Any]]) -> dict[str, Any]:
    """Return both medians of each ratio, and the ratio in each round."""
    compared = {}
    for name, (own, peer, *path) in _RATIOS.items():
        if runs.get(own) and runs.get(peer):
            ours, theirs = ([functools.reduce(operator.getitem, path, run) for run in runs[it]] for it in (own, peer))
            compared[name] = {
                "peer": peer,
                "fdn": statistics.median_low(ours),
                "theirs": statistics.median_low(theirs),
                "ratios": [round(a / b, 3) for a, b in zip(ours, theirs, strict=False)],  # a system may have failed
            }
    return compared
