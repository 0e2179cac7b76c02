"""`bench work`: tasks, workflows and actors beside Celery, DBOS and Ray, worker processes, and large backlogs.

Each system syncs a task before it confirms it. fdn keeps three copies, and each peer keeps one.
Celery runs on Redis, and DBOS on PostgreSQL. The workflow has three steps.
"""

import asyncio
import contextlib
import importlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import fdn
from fdn.testing import ProcessCluster, eventually
from tools.benches.peers import environment, machine, servers
from tools.benches.peers.work_load import IN_FLIGHT, LoadMeter
from tools.benches.work_app import add_one, three_steps
from tools.progress import StepFailedError
from tools.runs import NONE, SOME, RunParser, Targets, report

__all__ = ("run", "verdict")

_ROOT: Final = Path(__file__).parents[2]
# Each name after the peers is a module `work_NAME` here, whose `measure(quick)` returns flat figures.
_PARTS: Final = ("fdn", "celery", "dbos", "workers", "million", "actors", "sleepers")
_CLIENT_S_MAX: Final = 150.0


verdict: Final = Targets({"failed": NONE, "measured": SOME})


def run(arguments: Sequence[str]) -> int:
    """Measure the chosen parts one after another. A peer that cannot be installed is left out, with the reason."""
    parser = RunParser("bench work", __doc__, json_file=True)
    parser.names("--parts", _PARTS, "the parts (all)", _PARTS)
    parser.option("--quick", False, "rough figures")
    options = parser.parse_args(arguments)
    seconds = 2.0 if options.quick else 8.0
    result: dict[str, Any] = {"measured": [], "failed": {}}
    with contextlib.redirect_stdout(sys.stderr):
        peers = [name for name in options.parts if name in ("celery", "dbos")]
        python, result["left_out"] = environment.ensure_all(_ROOT, peers)
        with machine.watched() as result["machine"]:
            for name in (it for it in options.parts if it not in result["left_out"]):
                print(f"measuring {name}", flush=True)
                try:
                    if name == "fdn":
                        result[name] = _fdn(seconds)
                    elif name in peers:
                        result[name] = _peer(_ROOT, name, python, seconds)
                    else:
                        result |= importlib.import_module(f"tools.benches.work_{name}").measure(options.quick)
                    result["measured"].append(name)
                except Exception as error:  # the other parts' figures stay valid
                    traceback.print_exc()
                    result["failed"][name] = repr(error)
    result |= _ratios(result)
    return report(options.json, result, verdict(result))


def _fdn(seconds: float) -> dict[str, Any]:
    with ProcessCluster() as cluster:
        nodes = [
            cluster(1, "--data-dir", f"n{number}.data", app="tools.benches.work_app:app")[0] for number in range(1, 4)
        ]
        with nodes[0].client() as client:
            client.kv.put("founded", "yes", timeout=60)
            eventually("three nodes vote", lambda: _voters(client) == 3, 60)
            client.submit(add_one, 0).result(timeout=60)
            eventually("each partition has three copies", lambda: _copies(client) == 3, 60)
        return {"copies": 3, **asyncio.run(_load(nodes[0].endpoint, cluster.name, seconds))}


def _voters(client: Any) -> int:
    members = client.call("fdn.node.members", channel="coordination")
    return sum((member["standing"] or {}).get("role") in ("leader", "voter") for member in members)


def _copies(client: Any) -> int:
    """Return the smallest number of copies on disk among the partitions."""
    rows = client.call("fdn.partition.ls", {}, channel="coordination")
    return min(len(row["holders"]) if row["storage"] == "disk" else 0 for row in rows)


async def _load(endpoint: str, cluster: str, seconds: float) -> dict[str, Any]:
    async with fdn.Client(endpoint, cluster=cluster, timeout=60) as client:

        async def keep(function: Callable[..., Any], meter: LoadMeter) -> None:
            value = 0
            while meter.runs():
                began, value = time.perf_counter(), value + 1
                task = await client.submit(function, value)
                meter.count(began, value, await task.result())

        async def measure(function: Callable[..., Any]) -> dict[str, Any]:
            figures = {}
            for name, in_flight, span_s in (("lone", 1, seconds / 2), ("loaded", IN_FLIGHT, seconds)):
                meter = LoadMeter(os.getpid(), span_s)
                await asyncio.gather(*(keep(function, meter) for _ in range(in_flight)))
                figures[name] = meter.figures()
            return figures

        return await measure(add_one) | {"workflow": await measure(three_steps)}


def _peer(root: Path, name: str, python: Path | None, seconds: float) -> dict[str, Any]:
    assert python is not None
    program = environment.server_program(root, name)
    server: Callable[[str], contextlib.AbstractContextManager[str]]
    server = servers.synced_redis if name == "celery" else servers.postgres
    command = [str(python), "-m", f"tools.benches.peers.work_{name}"]
    variables = {"PATH": os.environ["PATH"], "PYTHONPATH": str(root), "C_FORCE_ROOT": "1"}
    with (
        tempfile.TemporaryDirectory(prefix="fdn-work-") as folder,
        server(program) as url,
        _running([*command, "worker", url], folder, variables) as log,
    ):
        client = [*command, "client", url, str(os.getpid()), str(seconds)]
        try:
            printed = subprocess.check_output(client, cwd=folder, env=variables, timeout=_CLIENT_S_MAX)
        except subprocess.SubprocessError as error:
            raise StepFailedError(f"{name}: {error}. Its worker said\n{log.read_text(errors='replace')}") from None
    return {"version": environment.versions(python)[name], "copies": 1, **json.loads(printed.splitlines()[-1])}


@contextlib.contextmanager
def _running(command: Sequence[str], folder: str, variables: dict[str, str]) -> Iterator[Path]:
    """Run a worker in a process group of its own, and yield its log."""
    log = Path(folder, "worker.log")
    with log.open("wb") as file:
        worker = subprocess.Popen(command, cwd=folder, env=variables, stdout=file, stderr=file, process_group=0)
    try:
        yield log
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()


def _ratios(result: dict[str, Any]) -> dict[str, float]:
    if (own := result.get("fdn")) is None:
        return {}
    flows = own["workflow"]["loaded"]
    ratios = {"workflows_per_s": flows["per_s"], "workflow_cpu_ms": flows["cpu_ms"]}
    if "dbos" in result:
        ratios["workflow_cpu_to_dbos"] = round(flows["cpu_ms"] / result["dbos"]["workflow"]["loaded"]["cpu_ms"], 3)
    rates = {peer: result[peer]["loaded"]["per_s"] for peer in ("celery", "dbos") if peer in result}
    ratios |= {f"task_to_{peer}": round(own["loaded"]["per_s"] / rate, 2) for peer, rate in rates.items()}
    return {"tasks_per_s": own["loaded"]["per_s"], "lone_task_ms": own["lone"]["p50_ms"], **ratios}
