"""What one seed of `soak flows` does: its processes, its flows and its fault. Pure.

Two members, the hubs, only carry messages. A sender has flows to a troubled and to a healthy receiver.
The sender's kind and the fault follow from the seed in turn, so 240 consecutive seeds hold each of their pairs.

A delay is a fault in which every process lives. Its seeds have a member and a client on each side, all in Python.
"""

import random
from dataclasses import dataclass, replace
from typing import Any, Final

__all__ = (
    "CUT_NODE",
    "DELAYS",
    "FAULTS",
    "FIRST_HUB",
    "KINDS",
    "MEMBERS",
    "NEW_VERBS",
    "OVERLOADS",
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
OVERLOADS: Final = ("competing", "cycle", "busy")  # the delays in which each receiver makes progress
DELAYS: Final = {"blocked": 25.0, "cut": 10.0, "paused": 15.0} | dict.fromkeys(OVERLOADS, 15.0)  # with their seconds
FAULTS: Final = (
    *("opening", "hung", "frozen_node", "slow", "saturated"),
    *("hung_for_long", "killed_node", "frozen", "stopped_node"),
    *DELAYS,
)
CUT_NODE: Final = "cut_node"
# The bytes of a step. The peer programs know the same letters.
SIZES: Final = {"s": 10, "m": 100_000, "l": 6_000_000, "t": 6_000_000}

FIRST_HUB: Final = "hub1"  # the node that a fault freezes, cuts off, kills or stops
SECOND_HUB: Final = "hub2"  # the only voter
TROUBLED: Final = "troubled"
_SENDER: Final = "sender"
_HEALTHY: Final = "healthy"

_VERBS: Final = ("cast", "publish", "upload", "download")
NEW_VERBS: Final = ("call_all", "latest")  # only Python has them
_BUFFERS: Final = ("bytearray", "array", "array_view", "memoryview")
_FLOOD_BYTES: Final = 900_000_000  # well above the judge's budget
_C_FLOOD_BYTES: Final = 150_000_000  # a C program has one thread, so a send that waits would hold up its other flows
_FLOOD_STEPS_MAX: Final = 30_000
_LATEST_STEPS: Final = "sml" * 90 + "s"  # more bytes than the judge's budget
_PACE_MS: Final = 10
_ACKED_PACE_MS: Final = 50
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
    """The messages of one task for one target. The service or subject has the flow's name, up to a `~`.

    Attributes:
        role: `steady` must pass whatever the fault. `flood` goes to the troubled receiver. `moving` crosses the
            faulty node, and so does `following`, which is at least once and has a key.
            `after` begins when the fault is over. A delay meets the at-least-once flows `acked`, and the at-most-once
            flows `paced`. The sender of a `newest` flow must finish while its handler is in trouble.
        verb: `cast`, `publish`, `upload`, `download`, `call_all`, or `latest` for a subscription with `latest=True`.
        steps: One letter of `SIZES` for each message. Among casts, a capital is a call, and `t` is a call that times
            out. In a stream, `!` raises an error.
        buffer: The type of the one buffer that a Python program refills for each message.
        handler: `async` or `plain`, where the receiver has both. `slow`, `hung` and `blocking` last until the fault is
            over. `cycle` passes each message to and fro between the flow and its twin, whose name ends in `_back`.
        pace_ms: The pause after each message.
        others: The further instances of a `call_all` flow. Their handlers are healthy.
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
    others: tuple[Peer, ...] = ()

    @property
    def is_stream(self) -> bool:
        """Whether the messages are the items of one call."""
        return self.verb in ("upload", "download")

    @property
    def has_own_target(self) -> bool:
        """Whether the flow's server offers its name. Otherwise the flow competes with another one."""
        return "~" not in self.name

    @property
    def is_new(self) -> bool:
        """Whether the flow needs clients that are instances, which the last release lacks."""
        return self.verb == "call_all" or (self.role, self.verb) == ("following", "cast")

    @property
    def has_group(self) -> bool:
        """Whether the subscription belongs to a queue group."""
        return self.name.endswith("_group")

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
    turn = seed // len(FAULTS)
    if fault == "frozen_node" and (turn + turn // len(KINDS)) % 2:
        fault = CUT_NODE
    if fault in DELAYS:
        return _draw_delay(seed, fault, rng)
    hubs = (FIRST_HUB, SECOND_HUB)
    receivers = (*MEMBERS, *_CLIENTS)
    sender = Peer(name=_SENDER, kind=KINDS[seed % len(KINDS)], hub=FIRST_HUB)
    troubled = Peer(name=TROUBLED, kind=rng.choice(receivers), hub=rng.choice(hubs))
    healthy = Peer(name=_HEALTHY, kind=rng.choice(receivers), hub=rng.choice(hubs))
    flows = _Flows(rng)
    if fault in ("opening", "saturated"):
        for caller, server in ((sender, troubled), (sender, healthy), (healthy, sender)):
            flows.add_each_verb("steady", caller, server)
    elif fault.endswith("_node"):
        healthy = Peer(name=_HEALTHY, kind=healthy.kind)
        if sender.kind in MEMBERS:  # only a client has a node in between
            troubled = Peer(name=TROUBLED, kind=rng.choice(_CLIENTS), hub=FIRST_HUB)
            flows.add_each_verb("steady", sender, healthy)
        else:
            troubled = Peer(name=TROUBLED, kind=troubled.kind)
            flows.add_each_verb("steady", healthy, troubled)
        flows.add_each_verb("moving", sender, troubled)
        flows.add_each_verb("moving", troubled, sender)
        flows.add_following(sender, troubled)
        flows.add_following(troubled, sender)
    else:
        verb = ("publish", "cast")[seed // 3 % 2]
        flows.add_flood(verb, sender, troubled, {"slow": "slow", "frozen": "async"}.get(fault, "hung"))
        flows.add_each_verb("steady", sender, healthy)
        flows.add_each_verb("steady", healthy, sender)
        if fault != "frozen" and troubled.kind != "c" and rng.random() < 0.5:
            flows.add_each_verb("steady", sender, troubled)  # the other handlers of that process are healthy
    for verb in ("cast", "publish"):
        flows.add("after", verb, sender, troubled, flows.mixed(verb, 6))
    path = "tcp" if fault == CUT_NODE else rng.choice(("shared_memory", "tcp"))
    opening_s = rng.choice((0.02, 0.05, 0.1, 0.3))
    if not fault.endswith("_node"):
        _add_new_verbs(flows, fault, sender, troubled, healthy)
    peers = (sender, troubled, healthy)
    return Plan(seed=seed, fault=fault, path=path, opening_s=opening_s, peers=peers, flows=tuple(flows.drawn))


def _add_new_verbs(flows: "_Flows", fault: str, sender: Peer, troubled: Peer, healthy: Peer) -> None:
    """Add a flow of each of `NEW_VERBS` among the Python processes. A hub stands in for another language."""
    python = [it for it in (sender, healthy) if it.kind not in ("typescript", "c")]
    python.append(Peer(name=SECOND_HUB, kind="node"))
    caller = python[0]
    if troubled.kind in ("typescript", "c"):
        troubled, fault = Peer(name=FIRST_HUB, kind="node"), fault.replace("frozen", "opening")
    handler = {"slow": "slow", "hung": "hung", "hung_for_long": "hung"}.get(fault, "async")
    # A call waits for its whole timeout if an instance is in trouble.
    steps = "m" if handler == "hung" or fault == "frozen" else "smlsmss"
    flows.add("steady", "call_all", caller, troubled, steps, handler)
    flows.drawn[-1] = replace(flows.drawn[-1], others=tuple(python))
    if fault != "frozen":
        flows.add("newest", "latest", caller, troubled, _LATEST_STEPS, handler)


def _draw_delay(seed: int, fault: str, rng: random.Random) -> Plan:
    """Return a plan in which a member and a client send to a delayed member, and to delayed clients."""
    clients = ("client", "sync_client")
    member = Peer(name=_SENDER, kind=rng.choice(MEMBERS))
    senders = (member, Peer(name=f"{_SENDER}_client", kind=rng.choice(clients), hub=FIRST_HUB))
    receivers = [
        Peer(name=TROUBLED, kind="node" if fault == "blocked" else rng.choice(MEMBERS)),
        Peer(name=f"{TROUBLED}_client", kind=rng.choice(clients), hub=rng.choice((FIRST_HUB, SECOND_HUB))),
    ]
    if fault == "cut":  # this client shares the member's host; the other client is alone on a host
        receivers.append(Peer(name=f"{TROUBLED}_own_client", kind=rng.choice(clients), hub=TROUBLED))
    flows = _Flows(rng)
    for receiver in receivers:
        if fault == "competing":
            flows.add("paced", "cast", member, receiver, "m" * 600, "slow")
            flows.add_twin("~2", caller=senders[1])
        elif fault == "cycle":
            flows.add("paced", "cast", rng.choice(senders), receiver, "m" * 800, "cycle")
            flows.add_twin("_back", server=Peer(name=SECOND_HUB, kind="node"), steps="")
        elif fault == "busy":
            flows.add("acked", "publish", member, receiver, "s" * 10_000, "slow")
            flows.add_twin("_group", caller=rng.choice(senders))
        else:
            handler = "blocking" if fault == "blocked" else "async"
            for sender in senders:
                flows.add("acked", "publish", sender, receiver, "s" * 5000, handler, pace_ms=_ACKED_PACE_MS)
                flows.add_twin("_group")
    for verb in ("cast", "publish"):
        flows.add("after", verb, member, receivers[0], "sms")
    path = "tcp" if fault == "cut" else rng.choice(("shared_memory", "tcp"))
    return Plan(seed=seed, fault=fault, path=path, opening_s=0, peers=(*senders, *receivers), flows=tuple(flows.drawn))


class _Flows:
    """Draws the flows of one plan."""

    def __init__(self, rng: random.Random) -> None:
        self.drawn: list[Flow] = []
        self._rng = rng

    def add(
        self, role: str, verb: str, caller: Peer, server: Peer, steps: str, handler: str = "", *, pace_ms: int = 0
    ) -> None:
        flow = Flow(
            name=f"{role}_{len(self.drawn):02}",
            role=role,
            verb=verb,
            caller=caller,
            server=server,
            steps=steps,
            buffer=self._rng.choice(_BUFFERS),
            handler=handler or self._rng.choice(("async", "plain")),
            pace_ms=_PACE_MS if role in ("moving", "following") else pace_ms,
        )
        self.drawn.append(flow)

    def add_twin(self, suffix: str, **changes: Any) -> None:
        """Add a changed copy of the last flow."""
        self.drawn.append(replace(self.drawn[-1], name=self.drawn[-1].name + suffix, **changes))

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

    def add_following(self, caller: Peer, server: Peer) -> None:
        """Add at-least-once flows between two Python programs."""
        if {caller.kind, server.kind}.isdisjoint(("typescript", "c")):
            self.add("following", "publish", caller, server, "s" * 12_000)
            self.add_twin("_group")
            self.add("following", "cast", caller, server, "s" * 12_000)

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
