"""The base class of the test `Cluster`: its simulated machines, disks and links, and fault injection for them.

All machines share the monotonic clock, and the application's `time.time()` is real. Blocking clients have no faults.
"""

import asyncio
import itertools
import random
import weakref
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from fdn.client.client import Client
from fdn.errors import BadRequest
from fdn.node import Node
from fdn.testing.clock import VirtualLoop
from fdn.testing.disk import Files, SimulatedDisk
from fdn.testing.machine import SimulatedMachine
from fdn.transports.memory import MemoryNetwork
from fdn.values.durations import Duration, to_seconds

__all__ = ("Hardware", "Which")

_RETRANSMISSION_S: Final = 0.2  # Linux's minimum TCP retransmission timeout; it doubles with each further loss
_RETRANSMISSION_S_MAX: Final = 1.0  # the upper bound that a node sets on its connections

Which = int | str | Node  # a node, its index in `nodes`, or its name


class Hardware:
    """The machines, disks and network under the nodes of a `Cluster`, with the methods that make them fail.

    Attributes:
        nodes: The nodes in start order. A killed node stays listed until its restart.
        network: The in-memory network between the nodes.
    """

    def __init__(self, seed: int) -> None:
        self.network = MemoryNetwork()
        self.nodes: list[Node] = []
        self._seed = seed
        # by name; the subclass `Cluster` fills this and `_machine_by_node`
        self._machines: dict[str, SimulatedMachine] = {}
        self._machine_by_node: weakref.WeakKeyDictionary[Node, SimulatedMachine] = weakref.WeakKeyDictionary()
        self._rng = random.Random(f"{seed} links")
        # both are keyed by the names of a link's two machines; a loss is the share of lost packets
        self._delays_s: dict[frozenset[str], float] = {}
        self._losses: dict[frozenset[str], float] = {}
        # the latencies of a healthy link and a healthy disk, which `Cluster` may draw at random
        self._base_delay_s = 0.0
        self._base_sync_latency_s = 0.0

    # -- links

    def partition(self, *groups: Which | Client | Iterable[Which | Client]) -> None:
        """Cut all links between the groups silently. Messages are buffered until `heal`.

        Pass one group to isolate it from all other nodes.
        """
        lists = [[group] if isinstance(group, int | str | Node | Client) else group for group in groups]
        sides = [{self._machine(which).name for which in group} for group in lists]
        if len(sides) == 1:
            sides.append({self._machine(node).name for node in self.nodes} - sides[0])
        for number, side in enumerate(sides):
            for other in sides[number + 1 :]:
                for one in sorted(side):
                    for two in sorted(other):
                        self.network.cut(one, two)

    def cut(self, one: Which | Client, other: Which | Client, *, one_way: bool = False) -> None:
        """Cut the link between two nodes, or between a node and a client of `client`, silently.

        With `one_way`, messages from `other` to `one` still arrive, until their connection times out.
        """
        self.network.cut(self._machine(one).name, self._machine(other).name, one_way=one_way)

    def slow(self, one: Which | Client, other: Which | Client, delay: Duration) -> None:
        """Delay each message on a link by 0.5 to 1.5 times `delay`. Each connection keeps its order."""
        self._delays_s[self._link(one, other)] = _delay_s(delay)
        self.network.latency_s = self._latency_s

    def lossy(self, one: Which | Client, other: Which | Client, loss: float) -> None:
        """Lose a share of the packets on a link. As in TCP, a lost packet is sent again, and holds up later ones."""
        if type(loss) not in (int, float) or not 0 <= loss < 1:
            raise BadRequest(f"loss={loss!r}", hint="pass a share from 0 to below 1, such as 0.05; or use cut")
        self._losses[self._link(one, other)] = loss
        self.network.latency_s = self._latency_s

    def disconnect(self, one: Which | Client, other: Which | Client) -> None:
        """Reset the connections on a link, which loses the messages in flight."""
        self.network.reset(self._machine(one).name, self._machine(other).name)

    def heal(self, one: Which | Client | None = None, other: Which | Client | None = None) -> None:
        """Restore the link between two nodes, or all links. Buffered messages arrive late and in order."""
        if one is not None and other is not None:
            pairs = [(self._machine(one), self._machine(other))]
        else:
            pairs = [*itertools.combinations(self._machines.values(), 2)]
        for first, second in pairs:
            self._delays_s.pop(frozenset((first.name, second.name)), None)
            self._losses.pop(frozenset((first.name, second.name)), None)
            for names in itertools.product(self._names(first), self._names(second)):
                self.network.heal(*names)

    # -- processes and clocks

    def pause(self, which: Which) -> None:
        """Emulate SIGSTOP: none of the node's tasks and timers runs until `resume`."""
        machine = self._machine_in_virtual_time(which)
        machine.is_paused = True
        self.network.check(machine.name)

    def resume(self, which: Which) -> None:
        """Emulate SIGCONT. The node sees that time has passed."""
        machine = self._machine(which)
        if machine.is_paused:
            machine.resume()
            self.network.check(machine.name)

    def set_clock(self, which: Which | Client, *, ahead: Duration = 0, behind: Duration = 0) -> None:
        """Step the wall clock of a node or a client away from `now`. Without a span, the call corrects the clock."""
        self._machine(which).clock_offset_s = to_seconds("ahead", ahead) - to_seconds("behind", behind)

    # -- disks

    def slow_disk(self, which: Which, delay: Duration) -> None:
        """Let each job of the node's disk take 0.5 to 1.5 times `delay`. A crash meanwhile loses or tears the write."""
        self._machine_in_virtual_time(which)
        self._disk(which).latency_s = _delay_s(delay)

    def fill_disk(self, which: Which) -> None:
        """Leave the node's disk without free space: every commit and sync fails with ENOSPC."""
        self._disk(which).condition = "full"

    def fail_disk(self, which: Which) -> None:
        """Let every commit and sync of the node's disk fail with EIO."""
        self._disk(which).condition = "failing"

    def heal_disk(self, which: Which) -> None:
        """Undo `slow_disk`, `fill_disk` and `fail_disk`."""
        disk = self._disk(which)
        disk.condition = "healthy"
        disk.latency_s = self._base_sync_latency_s

    def flip_bits(self, which: Which, count: int = 1) -> Sequence[Path]:
        """Flip random bits in the files of a node's `data_dir`, and return the damaged files. The node may run."""
        return self._disk(which).flip_bits(count)

    def copy_directory(self, which: Which) -> Files:
        """Return a copy of the node's `data_dir`, for `put_back`. The node may run."""
        return self._disk(which).copy()

    # -- internals

    def _latency_s(self, sender: str, receiver: str) -> float:
        """Draw the latency of one message: the link's jittered delay, plus a retransmission timeout for each loss."""
        link = frozenset((sender, receiver))
        latency_s = self._delays_s.get(link, self._base_delay_s) * (0.5 + self._rng.random())
        if loss := self._losses.get(link):
            timeout_s = _RETRANSMISSION_S
            while self._rng.random() < loss:
                latency_s += timeout_s
                timeout_s = min(2 * timeout_s, _RETRANSMISSION_S_MAX)
        return latency_s

    def _names(self, machine: SimulatedMachine) -> list[str]:
        """Return the names by which `network.cut` may know a machine: its own, and its node's endpoints."""
        nodes = [node for node in self.nodes if self._machine_by_node[node] is machine]
        return [machine.name, *(endpoint for node in nodes for endpoint in node.endpoints.values())]

    def _link(self, one: Which | Client, other: Which | Client) -> frozenset[str]:
        return frozenset((self._machine(one).name, self._machine(other).name))

    def _machine(self, which: Which | Client) -> SimulatedMachine:
        # the name of a machine without a listed node, such as a client's
        if isinstance(which, str) and which in self._machines and self._find_or_none(which) is None:
            return self._machines[which]
        if not isinstance(which, Client):
            return self._machine_by_node[self._find(which)]
        if not isinstance(machine := self.network.clients.get(which.id), SimulatedMachine):
            raise BadRequest("this client is not one of the cluster's", hint="make it with cluster.client()")
        return machine

    def _machine_in_virtual_time(self, which: Which) -> SimulatedMachine:
        if not isinstance(asyncio.get_running_loop(), VirtualLoop):
            raise BadRequest("this fault needs virtual time", hint="decorate the test with @fdn.testing.virtual")
        return self._machine(self._find(which))

    def _disk(self, which: Which) -> SimulatedDisk:
        machine = self._machine(which)
        if machine.disk is None:
            raise BadRequest(f"{machine.name} has no data_dir", hint="name a node that has one")
        return machine.disk

    def _find(self, which: Which) -> Node:
        node = self._find_or_none(which)
        if node is None:
            raise KeyError(f"no node is named {which!r}; there are {', '.join(node.name for node in self.nodes)}")
        return node

    def _find_or_none(self, which: Which) -> Node | None:
        """Return the listed node for an index, a name or a `Node`, whether it runs or not.

        An unknown name gives None.
        """
        if isinstance(which, int):
            return self.nodes[which]
        return next((node for node in self.nodes if which in (node, node.name)), None)


def _delay_s(delay: Duration) -> float:
    if (delay_s := to_seconds("delay", delay, required=True)) < 0:
        raise BadRequest(f"delay={delay!r} is negative", hint='pass a duration such as "200ms"')
    return delay_s
