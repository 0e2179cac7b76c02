"""The options that the basic benchmarks share, and the functions that start their worker processes."""

import contextlib
import dataclasses
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, TypeVar

from fdn.bench.worker import BenchProcess
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.rules import EVERYTHING, Rule
from fdn.transports.zmq.keypair import new_keypair

__all__ = (
    "REPLY_TIMEOUT_S",
    "ROUNDS",
    "Pair",
    "Plan",
    "announced_rounds",
    "endpoints",
    "pairs",
    "rotated",
    "start_cluster",
    "start_members",
    "start_raw_pair",
)

_T = TypeVar("_T")
ROUNDS: Final = 5
# How long a worker's reply may take beyond the command's own duration. The slowest machine still finishes, and a hung
# worker is noticed.
REPLY_TIMEOUT_S: Final = 90.0
_WARM_UP_S: Final = 0.3


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """The options of one run of a sender-to-receiver benchmark.

    Attributes:
        size: Bytes of data in each message.
        duration_s: Seconds spent on each figure, summed over all rounds.
        count: Messages or calls for each figure, summed over all rounds. If it is None, `duration_s` applies.
        handlers: The kinds of handler to measure, such as `def` and `async`. The first is reported at the top level.
        in_flight: The number of concurrent calls.
        transport: `tcp` or `ipc`.
        keys: Whether to measure two nodes with CURVE keys too, in the same rounds, with the first kind of handler.
        clients: Which ends are clients of an additional hub node: `none`, `sender` or `both`.
        say: Called with a progress message when a step begins.
    """

    size: int = 100
    duration_s: float = 3.0
    count: int | None = None
    handlers: tuple[str, ...] = ("def", "async")
    in_flight: int = 256
    transport: str = "tcp"
    keys: bool = False
    say: Callable[[str], None] = lambda text: None
    clients: str = "none"

    @property
    def kinds(self) -> tuple[str, ...]:
        """The contestants that take turns: each kind of handler, nodes with keys if requested, and bare pyzmq."""
        return (*self.handlers, *(("keys",) if self.keys else ()), "raw")

    def handler(self, kind: str) -> str:
        """Return the kind of handler that receives the messages of the contestant `kind`."""
        return self.handlers[0] if kind == "keys" else kind

    def round(self, rounds: int = ROUNDS) -> dict[str, Any]:
        """Return the workload of one of `rounds` rounds, as arguments of a worker command."""
        if self.count is None:
            return {"size": self.size, "seconds": self.duration_s / rounds, "count": None}
        # The count, rounded up, ends the round. `seconds` only keeps a slow round within the reply timeout.
        return {"size": self.size, "seconds": REPLY_TIMEOUT_S / 2, "count": -(-self.count // rounds)}

    def warm_up(self) -> dict[str, Any]:
        """Return the workload of the unmeasured warm-up, which opens connections and warms code paths and caches."""
        return {"size": self.size, "seconds": min(_WARM_UP_S, self.duration_s), "count": None}


def announced_rounds(count: int, on_progress: Callable[[str], None]) -> Iterator[int]:
    """Yield the numbers from 1 to `count`, and announce each round."""
    for number in range(1, count + 1):
        on_progress(f"round {number} of {count}")
        yield number


def rotated(kinds: Iterable[_T], number: int) -> list[_T]:
    """Return `kinds` rotated by the round's `number`, so that no contestant always runs first."""
    kinds = list(kinds)
    first = number % len(kinds) if kinds else 0
    return [*kinds[first:], *kinds[:first]]


@dataclasses.dataclass(frozen=True, slots=True)
class Pair:
    """A receiver process, and a sender process that is connected to it."""

    receiver: BenchProcess
    sender: BenchProcess

    def one_way(self, sending: str, counting: str, **workload: Any) -> dict[str, Any]:
        """Run a one-way round on a bare pyzmq pair. Return the receiver's counts, with `sent` and `elapsed_s`.

        `sending` is the sender's command, with the arguments `workload`. `counting` is the receiver's command.
        """
        self.receiver.send(counting)
        sent = self.sender.request(sending, REPLY_TIMEOUT_S, **workload)
        counted = self.receiver.read_reply(REPLY_TIMEOUT_S)
        # Both processes read the machine's one monotonic clock.
        return {**counted, "sent": sent["sent"], "elapsed_s": counted["ended_at"] - sent["started_at"]}


@contextlib.contextmanager
def endpoints(transport: str) -> Iterator[Callable[[str], str]]:
    """Yield a function that maps a process's name to its bind endpoint. Remove the `ipc` folder on exit."""
    with tempfile.TemporaryDirectory(prefix="fdn-bench-") as folder:
        yield lambda name: "tcp://127.0.0.1:0" if transport == "tcp" else f"ipc://{Path(folder, name)}"


@contextlib.contextmanager
def pairs(plan: Plan) -> Iterator[Mapping[str, Pair]]:
    """Start the processes of every contestant, and yield the pairs by kind. All kinds of handler share one pair."""
    with contextlib.ExitStack() as stack:
        endpoint = stack.enter_context(endpoints(plan.transport))
        made = dict.fromkeys(plan.handlers, _pair(stack, plan, has_keys=False))
        if plan.keys:
            made["keys"] = _pair(stack, plan, has_keys=True)
        yield made | {"raw": start_raw_pair(stack, endpoint("z"))}


def start_raw_pair(stack: contextlib.ExitStack, endpoint: str) -> Pair:
    """Start two connected processes of bare pyzmq."""
    # ZeroMQ writes "any free port" as `*`.
    receiver = stack.enter_context(BenchProcess("raw-receiver", endpoint=endpoint.replace(":0", ":*")))
    return Pair(receiver, stack.enter_context(BenchProcess("raw-sender", **receiver.ready)))


def start_members(
    stack: contextlib.ExitStack, role: str, per_member: Iterable[Mapping[str, Any]], **common: Any
) -> list[BenchProcess]:
    """Start one node on loopback for each map of arguments in `per_member`. All nodes join the first."""
    members: list[BenchProcess] = []
    for arguments in per_member:
        join = members[0].ready["endpoint"] if members else ""
        member = BenchProcess(role, endpoint="tcp://127.0.0.1:0", join=join, **arguments, **common)
        members.append(stack.enter_context(member))
    return members


def start_cluster(
    stack: contextlib.ExitStack, transport: str, roles: Mapping[str, str], clients: Collection[str], *, has_keys: bool
) -> dict[str, BenchProcess]:
    """Start a process for each name in `roles`, and return the processes by name.

    All processes join the first. The names in `clients` run as clients; if there are any, an additional hub node starts
    first. With `has_keys`, each process gets a CURVE key from a temporary key folder.
    """
    roles = {"hub": "node-hub", **roles} if clients else roles
    endpoint = stack.enter_context(endpoints(transport))
    options = {name: {"endpoint": "" if name in clients else endpoint(name)} for name in roles}
    if has_keys:
        folder = KeyFolder(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-"))) / "keys")
        folder.init()
        # Let every client do everything: `>` matches all names.
        folder.set_rule(Rule("allow", "@client", EVERYTHING, ">"))
        for name in roles:
            public, secret = new_keypair()
            key = AuthorizedKey("client" if name in clients else "node", name, public)
            options[name]["key_file"] = str(folder.issue(key, secret))
    started: dict[str, BenchProcess] = {}
    join: dict[str, Any] = {}
    for name, role in roles.items():
        started[name] = stack.enter_context(BenchProcess(role, **(join | options[name])))
        # The first process starts without `join`, and gives its endpoint to all later ones.
        join = join or {"join": started[name].ready["endpoint"]}
    return started


def _pair(stack: contextlib.ExitStack, plan: Plan, *, has_keys: bool) -> Pair:
    roles = {"receiver": "node-receiver", "sender": "node-sender"}
    clients = {"none": [], "sender": ["sender"], "both": [*roles]}[plan.clients]
    started = start_cluster(stack, plan.transport, roles, clients, has_keys=has_keys)
    return Pair(started["receiver"], started["sender"])
