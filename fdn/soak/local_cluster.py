"""The soak's local target: nodes with the user's settings, and the faults that the soak injects into them.

Every node runs the handlers, so a fault hits both stored state and running work. Only one node has a fault at a time,
and the next fault waits until all nodes see each other. A majority is therefore always running.
"""

import asyncio
import contextlib
import itertools
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import Any, Final

from fdn.client.client import Client
from fdn.errors import Error
from fdn.scopes.background import done_within
from fdn.soak.keyed_cluster import OPERATOR_KEY, KeyedCluster
from fdn.soak.run import KEEP, RunPlan, SoakTarget
from fdn.soak.settings import as_toml
from fdn.soak.traffic import TIMEOUT_S
from fdn.testing.node_process import NodeProcess
from fdn.testing.processes import ProcessCluster
from fdn.transports.offload import offload

__all__ = ("local_cluster",)

_FAULTS: Final = ("kill", "freeze", "cut", "restart")
_CALM_S: Final = 5.0
_FAULT_S: Final = 10.0  # longer than the failure detector needs to declare a node dead
_EXTERNAL_VARIABLES: Final = ("OTEL_", "NOTIFY_SOCKET")
_APP: Final = """
from pathlib import Path

from fdn.soak.app import SoakHandlers
from fdn.soak.promise_ledger import PromiseLedger

app = SoakHandlers({plan.prefix!r}, PromiseLedger(Path.cwd()), {plan.kinds!r}, {keep!r}).app()
"""


@contextlib.contextmanager
def local_cluster(
    plan: RunPlan, values: Mapping[str, Any], count: int, report: Callable[[str], None], *, has_keys: bool
) -> Iterator[SoakTarget]:
    """Run `count` nodes with the settings `values` in the plan's folder. Call this on the main thread.

    Raises:
        Error: A node does not start, or the nodes do not form a cluster.
    """
    names = [f"n{number + 1}" for number in range(count)]
    overrides: dict[str, Any] = {"expect": count, "traces.opentelemetry": False}
    if values.get("topology") == "client-server":
        overrides["tags"] = sorted({*values.get("tags", ()), values.get("overlay.server_tag", "server")})
    (plan.folder / "fdn.toml").write_text(as_toml({**values, **overrides}), encoding="utf-8")
    (plan.folder / "fdn_soak_app.py").write_text(_APP.format(plan=plan, keep=KEEP), encoding="utf-8")
    with (KeyedCluster if has_keys else ProcessCluster)(plan.folder, faults=True, name=plan.prefix) as cluster:
        for variable in [it for it in cluster.environment if it.startswith(_EXTERNAL_VARIABLES)]:
            del cluster.environment[variable]
            report(f"note: {variable} is ignored")
        if isinstance(cluster, KeyedCluster):
            cluster.issue_keys(names)
        report(f"starting {count} nodes on loopback{', with new keys' if has_keys else ''}")
        try:
            cluster.start(count, "--config", "fdn.toml", app="fdn_soak_app:app", names=names)
        except AssertionError as error:
            raise Error(f"the local nodes have not started: {error}", hint="pass --folder to keep the logs") from None
        yield _LocalCluster(cluster, report, min(_CALM_S, plan.duration_s / 4))


class _LocalCluster(SoakTarget):
    is_scratch = True

    def __init__(self, cluster: ProcessCluster, report: Callable[[str], None], calm_s: float) -> None:
        self._cluster = cluster
        self._report = report
        self._calm_s = calm_s
        self._has_keys = isinstance(cluster, KeyedCluster)

    def client(self) -> Client:
        seeds = [node.endpoint for node in self._cluster.nodes]
        key_file = str(self._cluster.folder / OPERATOR_KEY) if self._has_keys else ""
        return Client(*seeds, cluster=self._cluster.name, key_file=key_file, timeout=TIMEOUT_S)

    @contextlib.asynccontextmanager
    async def serving(self, plan: RunPlan) -> AsyncIterator[dict[str, str]]:
        yield {}

    async def inject_faults(self, stop: asyncio.Event) -> list[dict[str, Any]]:
        clock = asyncio.get_running_loop().time
        began_at = clock()
        caused: list[dict[str, Any]] = []
        for fault, node in zip(itertools.cycle(_FAULTS), itertools.cycle(self._cluster.nodes)):
            if await done_within(self._calm_s, stop.wait()):
                break
            caused.append({"at_s": round(clock() - began_at, 1), "fault": fault, "node": node.name, "error": ""})
            self._report(f"fault: {fault} {node.name}")
            try:
                await self._inject(fault, node, stop)
                await offload(self._cluster.settle)
                if ended := [it.name for it in self._cluster.nodes if not it.runs]:
                    raise Error(f"{', '.join(ended)} exited without a fault")
            except (AssertionError, Error, subprocess.TimeoutExpired) as error:
                caused[-1]["error"] = str(error)
                self._report(f"the cluster has not recovered, so no fault follows: {error}")
                break
        return caused

    async def _inject(self, fault: str, node: NodeProcess, stop: asyncio.Event) -> None:
        """Inject one fault into `node`, let it last, and undo it."""
        if fault == "kill":
            node.kill()
        elif fault == "freeze":
            node.pause()
        elif fault == "restart":
            await offload(node.stop)
        elif self._has_keys:  # the proxy treats every encrypted sender as a client
            self._cluster.cut_clients(node)
        else:
            self._cluster.cut([node])
        if fault != "restart":
            await done_within(_FAULT_S, stop.wait())
        if fault in ("kill", "restart"):
            node.launch([it.endpoint for it in self._cluster.nodes if it is not node])
            await offload(node.wait_ready)
        else:
            node.resume()
            self._cluster.heal()
