"""What one seed of `soak flows` does: its processes, its flows and its fault. Pure.

Two members, the hubs, only carry messages. A sender has flows to a troubled and to a healthy receiver.
The sender's kind and the fault follow from the seed in turn, so 72 consecutive seeds hold each of their pairs.
"""

import random
from dataclasses import dataclass
from typing import Final

__all__ = (
    "FAULTS",
    "FIRST_HUB",
    "KINDS",
    "MEMBERS",
    "SECOND_HUB",
    "SIZES",
    "TROUBLED",
    "Flow",
    "Peer",
    "Plan",
    "draw",
)

MEMBERS: Final = ("node", "sync_node")
_CLIENTS: Final = ("client", "sync_client", "typescript", "c")
KINDS: Final = (*MEMBERS, *_CLIENTS, "direct", "sync_direct")
FAULTS: Final = (
    *("opening", "hung", "frozen_node", "slow", "saturated"),
    *("hung_for_long", "killed_node", "frozen", "stopped_node"),
)
# The bytes of a step. The peer programs know the same letters.
SIZES: Final = {"s": 10, "m": 100_000, "l": 6_000_000, "t": 6_000_000}

FIRST_HUB: Final = "hub1"  # the node that a fault freezes, kills or stops
SECOND_HUB: Final = "hub2"  # the only voter
TROUBLED: Final = "troubled"
_SENDER: Final = "sender"
_HEALTHY: Final = "healthy"

_VERBS: Final = ("cast", "publish", "upload", "download")
_BUFFERS: Final = ("bytearray", "array", "array_view", "memoryview")
_FLOOD_BYTES: Final = 900_000_000  # well above the judge's budget
_C_FLOOD_BYTES: Final = 150_000_000  # a C program has one thread, so a send that waits would hold up its other flows
_FLOOD_STEPS_MAX: Final = 30_000
_PACE_MS: Final = 10
# The first calls open a direct connection in the background. The later calls could then overtake the casts.
_DIRECT_STEPS: Final = "S" * 60 + "lSSmSSsSS"


@dataclass(frozen=True, slots=True, kw_only=True)
class Peer:
    """One process. A client dials `hub` first."""

    name: str
    kind: str
    hub: str = SECOND_HUB


@dataclass(frozen=True, slots=True, kw_only=True)
class Flow:
    """The messages of one task for one target. The service or subject has the flow's name.

    Attributes:
        role: `steady` must pass whatever the fault. `flood` goes to the troubled receiver. `moving` crosses the
            faulty node. `after` begins when the fault is over.
        verb: `cast`, `publish`, `upload` or `download`.
        steps: One letter of `SIZES` for each message. Among casts, a capital is a call, and `t` is a call that times
            out. In a stream, `!` raises an error.
        buffer: The type of the one buffer that a Python program refills for each message.
        handler: `async` or `plain`, where the receiver has both. `slow` and `hung` last until the fault is over.
        pace_ms: The pause after each message.
    """

    name: str
    role: str
    verb: str
    caller: Peer
    server: Peer
    steps: str
    buffer: str
    handler: str
    pace_ms: int = 0

    @property
    def is_stream(self) -> bool:
        """Whether the messages are the items of one call."""
        return self.verb in ("upload", "download")

    def __str__(self) -> str:
        ends = (f"{it.name} ({it.kind}{'' if it.kind in MEMBERS else f' at {it.hub}'})" for it in self._ends())
        return f"{self.name}: {self.verb} from {' to '.join(ends)}, {self.buffer}, {self.handler} handler"

    def _ends(self) -> tuple[Peer, Peer]:
        return (self.server, self.caller) if self.verb == "download" else (self.caller, self.server)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """One seed. `opening_s` is the time for which the fault `opening` freezes the receivers' side."""

    seed: int
    fault: str
    path: str
    opening_s: float
    peers: tuple[Peer, ...]
    flows: tuple[Flow, ...]

    def of_role(self, *roles: str) -> list[Flow]:
        """Return the flows that have one of the roles."""
        return [flow for flow in self.flows if flow.role in roles]


def draw(seed: int) -> Plan:
    """Return the plan of a seed."""
    rng = random.Random(seed)
    fault = FAULTS[seed % len(FAULTS)]
    hubs = (FIRST_HUB, SECOND_HUB)
    receivers = (*MEMBERS, *_CLIENTS)
    sender = Peer(name=_SENDER, kind=KINDS[seed % len(KINDS)], hub=FIRST_HUB)
    troubled = Peer(name=TROUBLED, kind=rng.choice(receivers), hub=rng.choice(hubs))
    healthy = Peer(name=_HEALTHY, kind=rng.choice(receivers), hub=rng.choice(hubs))
    flows = _Flows(rng)
    if fault in ("opening", "saturated"):
        for caller, server in ((sender, troubled), (sender, healthy), (healthy, sender)):
            flows.add_each_verb("steady", caller, server)
    elif fault in ("frozen_node", "killed_node", "stopped_node"):
        healthy = Peer(name=_HEALTHY, kind=healthy.kind)
        if sender.kind in MEMBERS:  # only a client has a node in between
            troubled = Peer(name=TROUBLED, kind=rng.choice(_CLIENTS), hub=FIRST_HUB)
            flows.add_each_verb("steady", sender, healthy)
        else:
            troubled = Peer(name=TROUBLED, kind=troubled.kind)
            flows.add_each_verb("steady", healthy, troubled)
        flows.add_each_verb("moving", sender, troubled)
        flows.add_each_verb("moving", troubled, sender)
    else:
        verb = ("publish", "cast")[seed // 3 % 2]
        flows.add_flood(verb, sender, troubled, {"slow": "slow", "frozen": "async"}.get(fault, "hung"))
        flows.add_each_verb("steady", sender, healthy)
        flows.add_each_verb("steady", healthy, sender)
        if fault != "frozen" and troubled.kind != "c" and rng.random() < 0.5:
            flows.add_each_verb("steady", sender, troubled)  # the other handlers of that process are healthy
    for verb in ("cast", "publish"):
        flows.add("after", verb, sender, troubled, flows.mixed(verb, 6))
    return Plan(
        seed=seed,
        fault=fault,
        path=rng.choice(("shared_memory", "tcp")),
        opening_s=rng.choice((0.02, 0.05, 0.1, 0.3)),
        peers=(sender, troubled, healthy),
        flows=tuple(flows.drawn),
    )


class _Flows:
    """Draws the flows of one plan."""

    def __init__(self, rng: random.Random) -> None:
        self.drawn: list[Flow] = []
        self._rng = rng

    def add(self, role: str, verb: str, caller: Peer, server: Peer, steps: str, handler: str = "") -> None:
        flow = Flow(
            name=f"{role}_{len(self.drawn):02}",
            role=role,
            verb=verb,
            caller=caller,
            server=server,
            steps=steps,
            buffer=self._rng.choice(_BUFFERS),
            handler=handler or self._rng.choice(("async", "plain")),
            pace_ms=_PACE_MS if role == "moving" else 0,
        )
        self.drawn.append(flow)

    def add_each_verb(self, role: str, caller: Peer, server: Peer) -> None:
        for verb in _VERBS:
            if verb == "upload" and "typescript" in (caller.kind, server.kind):
                continue  # the library has no request streams
            if role == "moving":  # the fault's end stops these steps
                steps = "".join(self._rng.choices("sml", (300, 30, 1), k=12_000))
            else:
                steps = self.mixed(verb, self._rng.choice((20, 60, 400)))
            if verb == "cast" and caller.kind.endswith("direct"):
                steps = _DIRECT_STEPS + steps
            self.add(role, verb, caller, server, steps)
            if verb in ("upload", "download") and role == "steady":
                self.add(role, verb, caller, server, "".join(self._rng.choices("sm", k=3)) + "!")

    def add_flood(self, verb: str, caller: Peer, server: Peer, handler: str) -> None:
        letters = self._rng.choice(("s", "m", "l", "sml", "ssm"))
        total = _C_FLOOD_BYTES if caller.kind == "c" else _FLOOD_BYTES
        count = min(_FLOOD_STEPS_MAX, total * len(letters) // sum(SIZES[it] for it in letters))
        steps = (letters * count)[:count]
        self.add("flood", verb, caller, server, steps, handler)

    def mixed(self, verb: str, count: int) -> str:
        """Return small and medium steps around two bursts of large ones."""
        steps = self._rng.choices("sm", (3, 1), k=count)
        for burst in ("ll", "l"):
            steps.insert(self._rng.randrange(count), burst)
        if verb == "cast":
            for call in ("S", "S", "S", "M", "L", "t"):
                steps.insert(self._rng.randrange(len(steps) + 1), call)
        return "".join(steps)
