"""The plan of a benchmark run, and the pairs of processes that carry it out."""

import contextlib
import dataclasses
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, TypeVar

from fdn.bench.worker import BenchProcess
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.files import KeyFolder
from fdn.keys.rules import EVERYTHING, Rule
from fdn.transports.zmq.keypair import new_keypair

__all__ = (
    "ANSWER_S",
    "ROUNDS",
    "Pair",
    "Plan",
    "announced_rounds",
    "endpoints",
    "in_turn",
    "pairs",
    "start_cluster",
    "start_members",
    "start_raw_pair",
)

_T = TypeVar("_T")
ROUNDS: Final = 5
# Beyond its own duration, what an answer may take: the slowest machine still finishes, a hung one is noticed.
ANSWER_S: Final = 90.0
_WARM_UP_S: Final = 0.3


@dataclasses.dataclass(frozen=True, slots=True)
class Plan:
    """One bench run.

    Attributes:
        size: Bytes of data in each message.
        duration_s: Seconds for each figure, over all rounds.
        count: Messages (or calls) for each figure, over all rounds, in place of a duration; None goes by time.
        handlers: `def`, `async`, or both; the first is reported at the top level.
        in_flight: Calls under way at once.
        transport: `tcp` or `ipc`.
        keys: Whether to measure two nodes with keys as well, in the same rounds, with the first kind of handler.
        clients: The ends that are clients of one further node: `none`, `sender` or `both`.
        say: Told what begins.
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
        """What is measured in turns."""
        return (*self.handlers, *(("keys",) if self.keys else ()), "raw")

    def handler(self, kind: str) -> str:
        """Which handler takes what is sent for one of the kinds."""
        return self.handlers[0] if kind == "keys" else kind

    def round(self, rounds: int = ROUNDS) -> dict[str, Any]:
        """Return the workers' order for one of the given number of rounds."""
        if self.count is None:
            return {"size": self.size, "seconds": self.duration_s / rounds, "count": None}
        return {"size": self.size, "seconds": ANSWER_S / 2, "count": -(-self.count // rounds)}

    def warm_up(self) -> dict[str, Any]:
        """How much is done before anything counts: connections open, code paths and caches warm."""
        return {"size": self.size, "seconds": min(_WARM_UP_S, self.duration_s), "count": None}


def announced_rounds(count: int, say: Callable[[str], None]) -> Iterator[int]:
    """Yield the numbers from 1 to `count`, and announce each round."""
    for number in range(1, count + 1):
        say(f"round {number} of {count}")
        yield number


def in_turn(kinds: Iterable[_T], number: int) -> list[_T]:
    """All kinds, beginning with another one in each round: none is always the first, or always behind the same one."""
    kinds = list(kinds)
    first = number % len(kinds) if kinds else 0
    return [*kinds[first:], *kinds[:first]]


@dataclasses.dataclass(frozen=True, slots=True)
class Pair:
    """Two connected processes."""

    receiver: BenchProcess
    sender: BenchProcess

    def one_way(self, sending: str, counting: str, **amount: Any) -> dict[str, Any]:
        """Give each bare pyzmq process its order. Return the receiver's counts, with `sent` and `elapsed_s`."""
        self.receiver.tell(counting)
        sent = self.sender.ask(sending, ANSWER_S, **amount)
        counted = self.receiver.answer(ANSWER_S)
        # Both processes read the machine's one monotonic clock.
        return {**counted, "sent": sent["sent"], "elapsed_s": counted["ended_at"] - sent["started_at"]}


@contextlib.contextmanager
def endpoints(transport: str) -> Iterator[Callable[[str], str]]:
    """Where the processes of one run may listen, by a name for each; the folder of `ipc` goes with the block."""
    with tempfile.TemporaryDirectory(prefix="fdn-bench-") as folder:
        yield lambda name: "tcp://127.0.0.1:0" if transport == "tcp" else f"ipc://{Path(folder, name)}"


@contextlib.contextmanager
def pairs(plan: Plan) -> Iterator[Mapping[str, Pair]]:
    """Two connected processes for each of the plan's kinds: nodes, nodes with keys, or bare pyzmq."""
    with contextlib.ExitStack() as stack:
        endpoint = stack.enter_context(endpoints(plan.transport))
        made = dict.fromkeys(plan.handlers, _pair(stack, plan, has_keys=False))
        if plan.keys:
            made["keys"] = _pair(stack, plan, has_keys=True)
        yield made | {"raw": start_raw_pair(stack, endpoint("z"))}


def start_raw_pair(stack: contextlib.ExitStack, endpoint: str) -> Pair:
    """Start two connected processes of bare pyzmq."""
    receiver = stack.enter_context(BenchProcess("raw-receiver", endpoint=endpoint.replace(":0", ":*")))
    return Pair(receiver, stack.enter_context(BenchProcess("raw-sender", **receiver.ready)))


def start_members(
    stack: contextlib.ExitStack, role: str, own: Iterable[Mapping[str, Any]], **common: Any
) -> list[BenchProcess]:
    """Start a node on loopback for each map of arguments in `own`. All join the first."""
    members: list[BenchProcess] = []
    for arguments in own:
        join = members[0].ready["endpoint"] if members else ""
        member = BenchProcess(role, endpoint="tcp://127.0.0.1:0", join=join, **arguments, **common)
        members.append(stack.enter_context(member))
    return members


def start_cluster(
    stack: contextlib.ExitStack, transport: str, roles: Mapping[str, str], clients: Collection[str], *, has_keys: bool
) -> dict[str, BenchProcess]:
    """Start a process for each name in `roles`. All join the first, which is a further node if there are `clients`."""
    roles = {"hub": "node-hub", **roles} if clients else roles
    endpoint = stack.enter_context(endpoints(transport))
    options = {name: {"endpoint": "" if name in clients else endpoint(name)} for name in roles}
    if has_keys:
        folder = KeyFolder(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-"))) / "keys")
        folder.init()
        folder.rule(Rule("allow", "@client", EVERYTHING, ">"))
        for name in roles:
            public, secret = new_keypair()
            key = AuthorizedKey("client" if name in clients else "node", name, public)
            options[name]["key_file"] = str(folder.issue(key, secret))
    started: dict[str, BenchProcess] = {}
    join: dict[str, Any] = {}
    for name, role in roles.items():
        started[name] = stack.enter_context(BenchProcess(role, **(join | options[name])))
        join = join or {"join": started[name].ready["endpoint"]}
    return started


def _pair(stack: contextlib.ExitStack, plan: Plan, *, has_keys: bool) -> Pair:
    roles = {"receiver": "node-receiver", "sender": "node-sender"}
    clients = {"none": [], "sender": ["sender"], "both": [*roles]}[plan.clients]
    started = start_cluster(stack, plan.transport, roles, clients, has_keys=has_keys)
    return Pair(started["receiver"], started["sender"])
