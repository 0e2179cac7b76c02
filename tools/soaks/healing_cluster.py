"""The cluster of `soak healing`: four nodes under `fdn run --supervise` with a fault proxy, and one client's load."""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from typing import Any, Final, NamedTuple, TypeVar

import fdn
from fdn.testing import ProcessCluster
from tools.soaks.healing_app import SLOW_S, Cart

__all__ = ("MARKER", "NAMES", "ClientRequest", "HealingCluster", "insist", "until")

NAMES: Final = ("n1", "n2", "n3", "n4")
MARKER: Final = b"an order that is stored"
_APP: Final = "tools.soaks.healing_app:app"
_CALL_EVERY_S: Final = 0.05
_CALLS_PER_EVENT: Final = 20
_CARTS: Final = 12
_TIMEOUT_S: Final = 2.0
_START_S: Final = 120.0
_POLL_S: Final = 1.0
_INSIST_S: Final = 60.0
_T = TypeVar("_T")
# Apart from these, the healer has its defaults. An hour's budget would not last for 40 faults.
_SETTINGS: Final = """\
preset = "lan"
[consensus]
voters_target = 3
[alerts]
command = "sh -c 'cat >> sent'"
[healing]
actions_max = 200
window_s = 60
eject_s = 25
[streams.orders]
subjects = ["orders.>"]
copies = 3
"""


class ClientRequest(NamedTuple):
    """One call or stored event: its start, its duration, and whether it succeeded within 2 s."""

    at: float
    took_s: float
    is_ok: bool

    @property
    def is_good(self) -> bool:
        """Whether it succeeded faster than the slow instance answers."""
        return self.is_ok and self.took_s < SLOW_S


async def until(probe: Callable[[], Awaitable[object]], limit_s: float) -> bool:
    """Return whether `probe` became true within `limit_s`. An `fdn.Error` counts as false."""
    ends_at = time.monotonic() + limit_s
    while time.monotonic() < ends_at:
        with contextlib.suppress(fdn.Error):
            if await probe():
                return True
        await asyncio.sleep(_POLL_S)
    return False


async def insist(step: Callable[[], Awaitable[_T]]) -> _T:
    """Retry a step of the soak itself across an election or a lost connection. Raises the last `fdn.Error`."""
    ends_at = time.monotonic() + _INSIST_S
    while time.monotonic() < ends_at:
        with contextlib.suppress(fdn.Error):
            return await step()
        await asyncio.sleep(_POLL_S)
    return await step()


class HealingCluster:
    """The load on a `ProcessCluster`, and the observations of it.

    Attributes:
        processes: The nodes' supervisors, and the faults of the network.
        requests: The client's finished requests.
        victim: The node that the observer must not connect to.
    """

    def __init__(self, processes: ProcessCluster) -> None:
        self.processes = processes
        self.folder = folder = processes.folder
        self.requests: list[ClientRequest] = []
        self.victim = ""
        self._endpoints: dict[str, str] = {}  # the proxy's, which outlast a restart
        self._observers: dict[str, fdn.Client] = {}
        (folder / "fdn.toml").write_text(_SETTINGS)
        (folder / "sent").touch()

    @contextlib.asynccontextmanager
    async def running(self, starting: asyncio.Lock) -> AsyncIterator[None]:
        """Start the nodes and the load, and end the load afterwards. Clusters take turns at `starting`."""
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self.drop_observers)
            async with starting:
                for name in NAMES:
                    (self.folder / f"{name}.toml").write_text("[config.shop]\n")
                    self._set_environment(name)
                    await asyncio.to_thread(self.processes.start, 1, "--supervise", app=_APP, names=[name])
                    self._endpoints[name] = self.processes[name].endpoint
                if not await until(self.is_whole, _START_S):
                    raise RuntimeError("the cluster did not form")
            client = await stack.enter_async_context(fdn.Client(*self._endpoints.values(), cluster=self.processes.name))
            load = asyncio.create_task(self._load(client))
            try:
                yield
            finally:
                load.cancel()
                await asyncio.wait([load])

    def start_again(self, name: str) -> None:
        """Start an ended node, without waiting for it. The first node has no seed, as is usual."""
        self._set_environment(name)
        self.processes[name].launch([it for other, it in self._endpoints.items() if name not in (other, NAMES[0])])

    def isolate(self, name: str) -> None:
        """Cut a node off silently, from all other nodes and from clients."""
        self.processes.cut([name])
        self.processes.cut_clients(name)

    def _set_environment(self, name: str) -> None:
        self.processes.environment |= {"SOAK_NODE": name, "FDN_CONFIG__VALUES_FILE": f"{name}.toml"}

    # -- observations

    async def observer(self) -> fdn.Client:
        """Return a client of a node that is not the victim."""
        name = next(it for it in NAMES if it != self.victim)
        if name not in self._observers:
            client = fdn.Client(self._endpoints[name], cluster=self.processes.name, timeout=5.0, reconnect=False)
            await client.connect()
            self._observers[name] = client
        return self._observers[name]

    async def ask(self, request: str, payload: Any = None) -> Any:
        """Send a system request through the observer. After a failure, the next request connects anew."""
        try:
            return await (await self.observer()).call(request, payload, channel="coordination")
        except fdn.Unreachable, fdn.DeadlineExceeded:
            await self.drop_observers()
            raise

    async def call(self, service: str, argument: object) -> Any:
        """Call a service of the app through the observer."""
        return await (await self.observer()).call(service, argument)

    async def drop_observers(self) -> None:
        """Close the observers' connections."""
        while self._observers:
            await self._observers.popitem()[1].close()

    def told(self) -> set[str]:
        """Return the ids of the alerts that the output has got."""
        lines = (self.folder / "sent").read_text().split("\n")[:-1]
        return {json.loads(line)["alert"]["id"] for line in lines}

    async def members(self) -> dict[str, dict[str, Any]]:
        """Return the members by name."""
        return {it["name"]: it for it in await self.ask("fdn.node.members")}

    async def holders(self) -> list[str]:
        """Return the names of the nodes with a copy of the stream, or nothing while the stream has a problem."""
        info = await (await self.observer()).streams.info("orders")
        return [] if info.problem else sorted(info.holders)

    async def is_whole(self, lost: Collection[str] = ()) -> bool:
        """Return whether all nodes but `lost` serve, three of them vote, and three of them hold the stream."""
        members = await self.members()
        serving = {it["node"]: name for name, it in members.items() if it["reachable"] and it["state"] == "serving"}
        serving = {node: name for node, name in serving.items() if name not in lost}
        voters = next(
            (ids for node in serving if (ids := (members[serving[node]]["standing"] or {}).get("voters"))), ()
        )
        if len(serving) != len(NAMES) - len(lost) or len(serving.keys() & voters) != 3:
            return False
        return len(set(serving.values()).intersection(await self.holders())) == 3

    async def _load(self, client: fdn.Client) -> None:
        """Send requests at a fixed rate, whatever the answers do. No request is retried here."""

        async def send(number: int) -> None:
            at, is_ok = time.monotonic(), False
            with contextlib.suppress(fdn.Error, TimeoutError):
                async with asyncio.timeout(_TIMEOUT_S):
                    if number % _CALLS_PER_EVENT:
                        await client.call("work", timeout=_TIMEOUT_S)
                    else:
                        await client.publish("orders.new", MARKER)
                is_ok = True
            self.requests.append(ClientRequest(at, time.monotonic() - at, is_ok))

        async def send_work(second: int) -> None:
            with contextlib.suppress(fdn.Error):
                await client.actor(Cart, second % _CARTS).add(0.0)
                await client.submit("mail" if second % 2 else "order")

        async with asyncio.TaskGroup() as group:
            for number in range(2**62):
                group.create_task(send(number))
                if number % _CALLS_PER_EVENT == 0:
                    group.create_task(send_work(number // _CALLS_PER_EVENT))
                await asyncio.sleep(_CALL_EVERY_S)
