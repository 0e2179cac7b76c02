"""`ProcessCluster`: a test cluster of real node processes on loopback, with ephemeral ports.

It runs `fdn node run` in its own folder and environment, and kills all processes when it closes. With `faults=True`, a
`FaultProxy` between the nodes injects network faults.
"""

import functools
import os
import shutil
import subprocess
import sys
import tempfile
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.hosting.processes.member_views import is_converged
from fdn.messages.record_acks import KNOWS
from fdn.testing.django_databases import use_test_databases
from fdn.testing.fault_proxy import FaultProxy
from fdn.testing.node_process import LaunchPlan, NodeProcess, eventually, sigint_enabled, tail_of
from fdn.testing.project import strictness
from fdn.testing.proxied_connection import Traffic
from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint
from fdn.values.durations import Duration, to_seconds
from fdn.values.units import parse_size

__all__ = ("ProcessCluster", "Which")

_LOG_LINES: Final = 40
_RECORD_WAIT_MS: Final = 1000  # how long a node may wait for a member's record before it replies

Which = int | str | NodeProcess  # a node, its index in `nodes`, or its name
# A client without `cluster=` finds the name for its address here.
_clusters: "weakref.WeakSet[ProcessCluster]" = weakref.WeakSet()


class ProcessCluster:
    """A test cluster of real processes. Use it in `with` on the main thread.

    ```python
    with fdn.testing.ProcessCluster() as cluster:
        one, two, three = cluster(3, app="shop:app")
        three.kill()
    ```

    Args:
        folder: The working directory, for logs, data and an optional `fdn.toml`. None uses a temporary folder.
        faults: Put a proxy between the nodes, for `cut`, `slow` and `lossy`.
        name: The cluster's name.
        environment: Extra environment variables. The processes inherit all current variables except `FDN_*`.
        seed: The seed for message loss and jitter.

    Attributes:
        nodes: The nodes in start order.
        folder: The working directory of the processes.
        environment: The environment of the processes.
        name: The cluster's name.
    """

    def __init__(
        self,
        folder: str | Path | None = None,
        *,
        faults: bool = False,
        name: str = "test",
        environment: Mapping[str, str] | None = None,
        seed: int = 0,
    ) -> None:
        # Keep this path short: the path of a Unix socket is limited to about 100 characters.
        self._temp_dir = Path(tempfile.mkdtemp(prefix="fdn-"))
        self.folder = Path(folder or self._temp_dir / "cluster").absolute()
        self.folder.mkdir(parents=True, exist_ok=True)
        self.environment = _isolated_environment(self._temp_dir) | dict(environment or {})
        self.name = name
        self.nodes: list[NodeProcess] = []
        self._proxy: FaultProxy | None = None
        self._seed = seed
        # the number of nodes so far, for their default names
        self._started = 0
        # every node that was made, even if a test removes it from `nodes`
        self._all_nodes: list[NodeProcess] = []
        # the processes of `spawn`
        self._commands: list[subprocess.Popen[str]] = []
        _clusters.add(self)
        if faults:
            self.with_faults()

    def __repr__(self) -> str:
        return f"<ProcessCluster running={[node.name for node in self._running()]}>"

    def __enter__(self) -> "ProcessCluster":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __call__(self, n: int = 1, *arguments: str, app: str | None = None, **how: Any) -> list[NodeProcess]:
        """The same as `start`."""
        return self.start(n, *arguments, app=app, **how)

    # -- nodes

    def start(
        self,
        n: int = 1,
        *arguments: str,
        app: str | None = None,
        join: str | None = None,
        names: Sequence[str] = (),
        faults: bool = False,
    ) -> list[NodeProcess]:
        """Start more nodes, and wait until all running nodes see each other.

        Args:
            n: The number of new nodes.
            *arguments: Extra arguments for `fdn node run`. With `--supervise`, each node runs under `fdn run`, and
                its `pid` and signals are those of the supervisor.
            app: The `MODULE:APP` to serve, from this process's module path or `folder`.
            join: The seed. None uses all running nodes; an empty string joins no node.
            names: The node names. The default is n1, n2 and so on.
            faults: Put these nodes and all later nodes behind the fault proxy.

        Raises:
            AssertionError: A node failed to start or join. The message shows the end of its log.
        """
        if faults:
            self.with_faults()
        self._follow_django_test()
        fresh = []
        for index in range(n):
            self._started += 1
            fresh.append(self._make(names[index] if names else f"n{self._started}", arguments, app or ""))
        # If there is no seed yet, start one node first. The remaining nodes then start together.
        first = [] if join is not None or self._running() else fresh[:1]
        for group in (first, fresh[len(first) :]):
            for node in group:
                node.launch(self._seeds(node) if join is None else [join] if join else [])
            for node in group:
                node.wait_ready()
        self.settle()
        return fresh

    def settle(self, timeout_s: Duration = 60.0) -> None:
        """Wait until each running node sees exactly the running nodes as alive and reachable, and has their records."""
        running = self._running()
        wanted = [node.id for node in running]
        for node in running:
            eventually(
                f"{node.name} sees exactly {', '.join(other.name for other in running)}",
                lambda node=node: is_converged(list(node.members().values()), wanted),  # type: ignore[misc]
                timeout_s,
            )
        # Nodes that start together may see each other before their services and subscriptions have arrived.
        # a record is a node's announcement of its services and subscriptions
        versions = {node.id: version for node in running if (version := _record_version(node))}
        for node in running:
            eventually(f"{node.name} knows what all offer", functools.partial(_has_records, node, versions), timeout_s)

    def __getitem__(self, which: int | str) -> NodeProcess:
        return self._find(which)

    # -- network faults

    def cut(self, one: Iterable[Which], other: Iterable[Which] | None = None, *, reset: bool = False) -> None:
        """Partition two groups of nodes silently. Traffic is buffered until `heal`.

        The cut spares the connections that a client, or an `fdn.Node` inside the test, opens.

        Args:
            one: The nodes on the first side.
            other: The nodes on the second side. None selects all remaining nodes.
            reset: Close and refuse connections instead, as a rejecting firewall does.
        """
        here = {self._find(which).name for which in one}
        there = {node.name for node in self.nodes} - here if other is None else {self._find(w).name for w in other}
        for mine in here:
            for theirs in there:
                self._change(mine, theirs, cut=True, reset=reset)

    def cut_clients(self, *nodes: Which, reset: bool = False) -> None:
        """Partition `nodes` from their clients, including the gateways of other clusters."""
        for which in nodes:
            # the proxy knows every client under the empty name
            self._change("", self._find(which).name, cut=True, reset=reset)

    def slow_clients(self, node: Which, delay: Duration) -> None:
        """Add the one-way latency `delay` between a node and its clients."""
        self._change("", self._find(node).name, delay_s=to_seconds("delay", delay, error=ValueError, required=True))

    def heal(self) -> None:
        """Undo every `cut`, `slow` and `lossy`. Buffered messages arrive late and in order."""
        self._faults().heal()

    def slow(
        self,
        one: Which,
        other: Which,
        *,
        delay: Duration = 0.0,
        jitter: Duration = 0.0,
        rate: str | float = 0,
        channel: str | None = None,
    ) -> None:
        """Add latency or limit the bandwidth between two nodes, in both directions.

        Args:
            one: The first node.
            other: The second node.
            delay: The added one-way latency, such as `"50ms"`.
            jitter: The maximum extra random delay. Messages stay in order.
            rate: The bandwidth each way, as `"1MiB/s"` or bytes a second; 0 means no limit.
            channel: `coordination`, `gossip`, `data` or `events`. None selects all channels.
        """
        self._change(
            self._find(one).name,
            self._find(other).name,
            channel,
            delay_s=to_seconds("delay", delay, error=ValueError, required=True),
            jitter_s=to_seconds("jitter", jitter, error=ValueError, required=True),
            bytes_per_s=_rate(rate),
        )

    def lossy(
        self,
        one: Which,
        other: Which,
        *,
        loss: float = 0.0,
        duplication: float = 0.0,
        reordering: float = 0.0,
        channel: str | None = None,
    ) -> None:
        """Drop, duplicate or reorder random messages between two nodes, in both directions.

        Handshakes are exempt. A live TCP connection has none of these faults, so this test is harsher than a real
        network.

        Args:
            one: The first node.
            other: The second node.
            loss: The share of dropped messages, from 0 to 1.
            duplication: The share of duplicated messages.
            reordering: The share of messages that the next message overtakes.
            channel: `coordination`, `gossip`, `data` or `events`. None selects all channels.
        """
        shares = {"loss": loss, "duplication": duplication, "reordering": reordering}
        for name, share in shares.items():
            if not 0 <= share <= 1:
                raise ValueError(f"{name}={share!r}: expected a share from 0 to 1")
        self._change(self._find(one).name, self._find(other).name, channel, **shares)

    def traffic(self) -> dict[tuple[str, str, str], Traffic]:
        """Return the proxy's counters by sender, receiver and channel."""
        return self._faults().stats()

    # -- other commands

    def command(
        self, *arguments: str, timeout_s: Duration = 60.0, given: str = ""
    ) -> "subprocess.CompletedProcess[str]":
        """Run one `fdn` command in `folder`, with `given` as its standard input, and wait for its exit."""
        self._follow_django_test()
        with sigint_enabled():
            return subprocess.run(
                [sys.executable, "-m", "fdn.cli", *arguments],
                cwd=self.folder,
                env=self.environment,
                input=given,
                capture_output=True,
                text=True,
                timeout=to_seconds("timeout_s", timeout_s, longest=2e6),  # poll() counts milliseconds in 31 bits
                check=False,
            )

    def spawn(
        self, *arguments: str, errors: Path | None = None, environment: Mapping[str, str] | None = None
    ) -> "subprocess.Popen[str]":
        """Start one `fdn` command in the background, with a pipe as its standard output. `close` kills it."""
        self._follow_django_test()
        with (errors or self.folder / "stderr").open("a") as stream, sigint_enabled():
            process = subprocess.Popen(
                [sys.executable, "-m", "fdn.cli", *arguments],
                cwd=self.folder,
                env={**self.environment, **(environment or {})},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=stream,
                text=True,
                start_new_session=True,
            )
        self._commands.append(process)
        return process

    # -- shutdown

    def close(self) -> None:
        """Kill all started processes, and remove temporary files. Repeated calls are harmless."""
        for command in self._commands:
            command.kill()
        for node in self._all_nodes:
            node.close()
        for command in self._commands:
            command.wait(10)
            if command.stdout is not None:
                command.stdout.close()
        if self._proxy is not None:
            self._proxy.close()
        shutil.rmtree(self._temp_dir, ignore_errors=True)

    def logs(self, lines_max: int = _LOG_LINES) -> Iterator[tuple[str, str]]:
        """Yield each node's description and the end of its log, for a failure report."""
        for node in self._all_nodes:
            yield repr(node), tail_of(node.log, lines_max)

    # -- internals

    def with_faults(self) -> None:
        """Put a proxy between the nodes that are started from now on. Idempotent."""
        if self._proxy is None:
            if self.nodes:
                raise AssertionError("some nodes run without a proxy; ask for `faults` when the first is started")
            self._proxy = FaultProxy(self._seed)

    def _follow_django_test(self) -> None:
        use_test_databases(self.environment, self._temp_dir / "django")

    def _running(self) -> list[NodeProcess]:
        return [node for node in self.nodes if node.runs]

    def _seeds(self, node: NodeProcess) -> list[str]:
        """Return the default seeds of a node: all nodes that are ready."""
        return [other.endpoint for other in self._running() if other is not node and other.ready]

    def _find(self, which: Which) -> NodeProcess:
        if isinstance(which, NodeProcess):
            return which
        if isinstance(which, int):
            return self.nodes[which]
        found = [node for node in self.nodes if node.name == which]
        if not found:
            raise KeyError(f"no node is named {which!r}; there are {', '.join(node.name for node in self.nodes)}")
        # of several nodes with one name, the latest counts
        return found[-1]

    def _faults(self) -> FaultProxy:
        if self._proxy is None:
            raise AssertionError("these nodes have no fault proxy; start them with faults=True")
        return self._proxy

    def _change(self, one: str, other: str, channel: str | None = None, **changes: Any) -> None:
        proxy = self._faults()
        proxy.change(one, other, channel, **changes)
        proxy.change(other, one, channel, **changes)

    def _make(self, name: str, arguments: Sequence[str], app: str) -> NodeProcess:
        bind, advertise = "tcp://127.0.0.1:0", ""
        if self._proxy is not None:
            # Use a socket path: only the proxy knows it, and unlike a port, no other program can take it meanwhile.
            base = Endpoint("ipc", str(self._temp_dir / f"s{len(self._all_nodes)}"))
            behind = {channel.value: str(base.for_channel(channel)) for channel in Channel}
            bind = str(base)
            advertise = ",".join(f"{channel}={where}" for channel, where in self._proxy.listen(name, behind).items())
        return self._add(name, bind, advertise=advertise, app=app, arguments=tuple(arguments))

    def _add(self, name: str, bind: str, seeds: Sequence[str] = (), **fields: Any) -> NodeProcess:
        """Add an unstarted node with further `fields` of its `LaunchPlan`. Any `seeds` replace the default seeds."""
        plan = LaunchPlan(self.folder, self.environment, self.name, bind, **fields)
        node = NodeProcess(name, plan, lambda node: seeds or self._seeds(node))
        self.nodes.append(node)
        self._all_nodes.append(node)
        return node


def _isolated_environment(home: Path) -> dict[str, str]:
    """Return this process's environment, without the variables that could select another cluster or its settings."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith("FDN_") and key != "NO_COLOR"}
    # Pass on `sys.path`, so that the nodes can import the apps of the tests.
    path = os.pathsep.join(os.path.abspath(entry) for entry in sys.path)
    # pass on the strict-mode settings of this test run
    if strictness:
        kept["FDN_STRICT"] = str(strictness["strict"]).lower()
        kept["FDN_WARNINGS_OFF"] = ",".join(strictness["warnings_off"])
    return kept | {"XDG_CONFIG_HOME": str(home / "config"), "PYTHONPATH": path}


def _rate(text: str | float) -> float:
    return float(parse_size(text.removesuffix("/s")) if isinstance(text, str) else text)


def _record_version(node: NodeProcess) -> list[int] | None:
    """Return the version of the node's own record, or None if the node's release does not report it."""
    with node.client() as client:
        version: list[int] | None = client.call("fdn.node.stats", channel="coordination")["records"].get("version")
    return version


def _has_records(node: NodeProcess, versions: Mapping[str, list[int]]) -> bool:
    """Return whether the node has each other node's record, at the version in `versions` or later."""
    with node.client() as client:
        others = ([other, version, _RECORD_WAIT_MS] for other, version in versions.items() if other != node.id)
        return all(client.call(KNOWS, request, channel="coordination") for request in others)
