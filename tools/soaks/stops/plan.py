"""The plan of one seed of `soak stops`: who stops and how, and the traffic meanwhile. Pure."""

import random
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

__all__ = (
    *("BRIDGES", "CLIENTS", "FORMER_NODE", "HOWS", "KINDS", "MEMBERS", "NEW_VERBS", "NODES", "PLAIN", "RECEIVER"),
    *("REPLACEMENT", "REQUESTS", "ROLLING", "SENDER", "SERVICES", "WHOS", "Flow", "Plan", "crowd", "draw"),
)

NODES: Final = ("n1", "n2", "n3")
FORMER_NODE: Final = "n0"  # the Python clients of some seeds begin there, and must leave it
SENDER: Final = "sender"
RECEIVER: Final = "receiver"
REPLACEMENT: Final = "replacement"  # takes over from a receiver that stops

MEMBERS: Final = ("node", "sync_node")
PLAIN: Final = "zeromq"  # a program with plain ZeroMQ sockets, behind a bridge of its own
CLIENTS: Final = ("client", "sync_client")
_PYTHON: Final = (*MEMBERS, *CLIENTS)
KINDS: Final = (*_PYTHON, "typescript", "c", PLAIN)

BRIDGES: Final = ("sending_bridge", "receiving_bridge")
WHOS: Final = (SENDER, RECEIVER, "node", "leader", *BRIDGES, "every_node")
_NODE_WHOS: Final = ("node", "leader", "every_node")
HOWS: Final = ("close", "with", "drain", "exit", "ctrl_c", "sigterm")
_SIGNALS: Final = ("ctrl_c", "sigterm")
_HOWS_OF_KIND: Final = {
    "typescript": ("close", "with", "drain", *_SIGNALS),
    "c": ("close", "drain", *_SIGNALS),
    PLAIN: ("close",),
}

REQUESTS: Final = ("call", "download", "upload")  # the verbs whose sender waits for a handler
SERVICES: Final = (*REQUESTS, "cast", "call_all")
NEW_VERBS: Final = ("call_all", "latest")  # only Python has them
_POSTS: Final = ("cast", "event", "group")
_ALL_VERBS: Final = (*REQUESTS, *_POSTS, "durable", "watch", "lock", "task")
_VERBS_OF_KIND: Final = {
    "typescript": ("call", "download", *_POSTS, "durable", "lock", "task"),
    "c": ("call", "download", *_POSTS),
    PLAIN: ("call", *_POSTS, "durable", "task"),
}
_DELIVERIES: Final = ("at_most_once", "at_least_once", "effectively_once")
_STORED: Final = ("durable", "watch", "lock", "task")

_LATEST_MS: Final = 100  # for one event of a handler with `latest=True`, in which four further events arrive
_LONG_CALL_MS: Final = 3000
_LONG_ITEM_MS: Final = 1700  # so that the ten items of a stream outlast a node's drain
_BACKLOG_MS: Final = 2000  # for which the handler pauses in a whole backlog
_SCRIPTS: Final = 12  # an exit races with libzmq's threads, so one script proves little
_LARGE: Final = 25_000_000
_FRAME_LARGE: Final = 12_000_000  # a body has at most 16 MiB for a bridge, TypeScript and C
_SLOW_LARGE: Final = 3_000_000  # the whole path must carry it within a node's time for a drain

_CROWD_SUBSCRIPTIONS: Final = 18  # of each client
_CROWD_EVENTS_PER_S: Final = 100
_CROWD_EVENT_MS_MIN: Final = 5000  # between two events for one subscription
_CROWD_CLIENTS_PER_STREAM: Final = 10
_CROWD_ITEM_MS: Final = 1000
_CROWD_CALL_MS: Final = 5000


@dataclass(frozen=True, slots=True, kw_only=True)
class Flow:
    """The numbered messages of one task of the sender, for one name.

    Attributes:
        verb: `event` has a plain subscription, and `group` a queue group. `download` and `upload` stream items.
            `latest` has a subscription with `latest=True`.
        role: `steady` flows run throughout. `backlog`, `large`, `long_call` and `long_stream` flows begin just
            before the stop.
            Each message of a `script` flow comes from a process of its own, which then exits.
        size: The bytes of each message.
        pace_ms: The time from one send to the next.
        count: The number of messages, or 0 for a flow without an end.
        pause_ms: The time that the first receiver's handler takes.
    """

    verb: str
    role: str = "steady"
    delivery: str = "at_most_once"
    size: int = 10
    pace_ms: int = 0
    count: int = 0
    pause_ms: int = 0
    suffix: str = ""

    @property
    def name(self) -> str:
        """The name of the service, subject, key prefix, lock or task."""
        return f"{self.role}_{self.verb}{'' if self.delivery == 'at_most_once' else f'_{self.delivery}'}{self.suffix}"

    @property
    def is_new(self) -> bool:
        """Whether the flow may need a client's `cast(delivery=)`, which the last release lacks."""
        return self.verb == "cast" and self.delivery != "at_most_once"

    @property
    def words(self) -> tuple[object, ...]:
        """The flow as the peers read it."""
        return self.name, self.verb, self.delivery, self.size, self.pace_ms, self.count, self.pause_ms


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """One seed.

    Attributes:
        sender: The kind of the sending program.
        receiver: The kind of the receiving program, and of its replacement.
        first_at: The program, `sender` or `receiver`, that uses the node that stops first.
        is_slow: Whether all processes share a link of 40 Mbit/s.
        is_ipc: Whether plain programs reach their bridges over ipc, and not over TCP.
        is_tunnel: Whether two plain programs talk through tunnels, and not through typed sockets.
        steady_s: How long the steady flows run before and after the stop, beyond their first messages.
        former_node: `frozen` or `cut_off` if the Python clients must leave such a node before the traffic begins.
        crowd: The number of clients that replace the sender and the receiver, or 0.
    """

    seed: int
    who: str
    how: str
    sender: str
    receiver: str
    flows: tuple[Flow, ...]
    first_at: str = RECEIVER
    is_slow: bool = False
    is_ipc: bool = False
    is_tunnel: bool = False
    steady_s: float = 0.0
    former_node: str = ""
    crowd: int = 0

    @property
    def has_replacement(self) -> bool:
        """Whether the receiver goes out of service."""
        return self.who in (RECEIVER, "receiving_bridge")

    def __str__(self) -> str:
        if self.crowd:
            return f"{self.who} stops by {self.how}; {self.crowd} clients with {len(self.flows):,} flows"
        extras = [f"{flow.name} of {flow.count} x {flow.size:,} B" for flow in self.flows if flow.count]
        extras += ["40 Mbit/s"] * self.is_slow
        extras += [f"the clients have left a {self.former_node.replace('_', '-')} node"] * bool(self.former_node)
        extras += ["tunnels"] * self.is_tunnel
        extras += ["ipc" if self.is_ipc else "tcp"] * (PLAIN in (self.sender, self.receiver))
        extras += [f"the {self.first_at} is there"] * (self.who in ("node", "leader"))
        return "; ".join([f"{self.who} stops by {self.how}", f"{self.sender} to {self.receiver}", *extras])


class _Row(NamedTuple):
    """The main choices of a seed. `backlog` and `large` are the verbs of those flows, and `delivery` is their class."""

    who: str
    how: str
    sender: str
    receiver: str
    backlog: str = ""
    large: str = ""
    is_slow: bool = False
    delivery: str = "at_most_once"
    is_tunnel: bool = False


# The first seeds together have every value of every choice. Later seeds draw their rows.
_FIRST_ROWS: Final = (
    _Row(SENDER, "with", "sync_client", "node", backlog="cast"),
    _Row(SENDER, "exit", "sync_client", "client", large="event"),
    _Row(RECEIVER, "with", "node", "client", backlog="cast"),
    _Row("node", "sigterm", "node", "client", backlog="group"),
    _Row("every_node", "sigterm", "client", "sync_client"),
    _Row(SENDER, "close", PLAIN, "node", backlog="task"),
    _Row(SENDER, "ctrl_c", "client", "sync_node", backlog="event", large="cast", is_slow=True),
    _Row(RECEIVER, "drain", "client", "sync_client", backlog="group", large="cast"),
    _Row("leader", "ctrl_c", "sync_client", "client", backlog="durable", large="call"),
    _Row(SENDER, "sigterm", "typescript", "node", backlog="cast", large="event"),
    _Row(SENDER, "close", "c", "sync_node", backlog="group", large="cast", is_slow=True),
    _Row("receiving_bridge", "sigterm", "client", PLAIN, backlog="group"),
    _Row(RECEIVER, "sigterm", "sync_node", "typescript", backlog="cast"),
    _Row(RECEIVER, "drain", "typescript", "c", backlog="group"),
    _Row(SENDER, "close", "node", "sync_node", backlog="cast", large="group", is_slow=True),
    _Row("sending_bridge", "ctrl_c", PLAIN, "sync_client", backlog="cast", large="group"),
    _Row(RECEIVER, "ctrl_c", "sync_node", "node", backlog="cast", large="event", delivery="at_least_once"),
    _Row("every_node", "sigterm", "c", "typescript"),
    _Row(RECEIVER, "exit", "client", "sync_node", backlog="group", delivery="effectively_once"),
    _Row("every_node", "sigterm", PLAIN, PLAIN, backlog="cast", large="call", is_tunnel=True),
    _Row("node", "sigterm", PLAIN, "c", backlog="event", is_slow=True),
)

ROLLING: Final = Plan(
    seed=0,
    who="every_node",
    how="sigterm",
    sender="client",
    receiver="client",
    flows=(Flow(verb="event", pace_ms=1), *(Flow(verb="call", pace_ms=50, suffix=f"_{it}") for it in range(10))),
    steady_s=2.0,
)


def crowd(clients: int, stream_s: float) -> Plan:
    """Return rolling restarts under many clients, which last as long as the streams between those clients."""
    subscriptions = clients * _CROWD_SUBSCRIPTIONS
    pace_ms = max(_CROWD_EVENT_MS_MIN, 1000 * subscriptions // _CROWD_EVENTS_PER_S)
    events = (
        Flow(verb="event" if it % 5 else "group", delivery=_DELIVERIES[it // 5 % 3], pace_ms=pace_ms, suffix=f"_{it}")
        for it in range(subscriptions)
    )
    numbers = range(max(2, clients // _CROWD_CLIENTS_PER_STREAM))
    calls = (Flow(verb="call", pace_ms=_CROWD_CALL_MS, suffix=f"_{it}") for it in numbers)
    items = round(1000 * stream_s / _CROWD_ITEM_MS)
    streams = (
        Flow(
            verb=("download", "upload")[it % 2],
            role="long_stream",
            pace_ms=_CROWD_ITEM_MS,
            count=items,
            suffix=f"_{it}",
        )
        for it in numbers
    )
    return replace(ROLLING, flows=(*events, *calls, *streams), crowd=clients)


def draw(seed: int) -> Plan:
    """Return the plan of a seed."""
    rng = random.Random(f"stops {seed}")
    row = _FIRST_ROWS[seed] if 0 <= seed < len(_FIRST_ROWS) else _draw_row(rng)
    return Plan(
        seed=seed,
        who=row.who,
        how=row.how,
        sender=row.sender,
        receiver=row.receiver,
        flows=(*_steady_flows(row, rng), *_new_flows(row), *_last_flows(row, rng)),
        first_at=SENDER if row.receiver in MEMBERS or (row.sender not in MEMBERS and seed % 2 == 0) else RECEIVER,
        is_slow=row.is_slow,
        is_ipc=seed % 3 != 0,
        is_tunnel=row.is_tunnel,
        former_node={0: "frozen", 3: "cut_off"}.get(seed % 4, "") if {row.sender, row.receiver} & {*CLIENTS} else "",
    )


def _draw_row(rng: random.Random) -> _Row:
    who = rng.choice((SENDER, RECEIVER, *WHOS))
    sender = PLAIN if who == "sending_bridge" else rng.choice(KINDS)
    receivers = set(KINDS)
    if who == RECEIVER:  # a plain socket has no drain, and ZeroMQ discards its queue uncounted
        receivers.remove(PLAIN)
    elif who in _NODE_WHOS and sender in MEMBERS:  # a node lies only between its clients
        receivers -= set(MEMBERS)
    receiver = PLAIN if who == "receiving_bridge" else rng.choice(sorted(receivers))
    hows = {SENDER: _HOWS_OF_KIND.get(sender, HOWS), RECEIVER: _HOWS_OF_KIND.get(receiver, HOWS)}.get(who, _SIGNALS)
    backlogs = [verb for verb in _verbs(sender, receiver) if verb in (*_POSTS, "durable", "task")]
    row = _Row(
        who=who,
        how=rng.choice(hows),
        sender=sender,
        receiver=receiver,
        backlog=rng.choice(("", *backlogs)),
        large=rng.choice(("", "", "call", *_POSTS)),
        is_slow=rng.random() < 0.2,
        delivery=rng.choice(("at_most_once", *_DELIVERIES)),
    )
    # A tunnel has no replacement, so its bridges and its receiver keep running.
    if (who in _NODE_WHOS or (who, sender) == (SENDER, PLAIN)) and rng.random() < 0.25:
        return row._replace(sender=PLAIN, receiver=PLAIN, backlog=rng.choice(_POSTS), is_tunnel=True)
    return row


def _verbs(sender: str, receiver: str) -> list[str]:
    return [it for it in _VERBS_OF_KIND.get(sender, _ALL_VERBS) if it in _VERBS_OF_KIND.get(receiver, _ALL_VERBS)]


def _deliveries(verb: str, sender: str) -> tuple[str, ...]:
    """Return the classes that the sender can choose."""
    return _DELIVERIES if verb in _POSTS and sender in _PYTHON else _DELIVERIES[:1]


def _delivery(verb: str, row: _Row) -> str:
    return row.delivery if row.delivery in _deliveries(verb, row.sender) else "at_most_once"


def _steady_flows(row: _Row, rng: random.Random) -> list[Flow]:
    sizes = (10, 1000) if row.is_slow else (10, 1000, 20_000)
    return [
        Flow(
            verb=verb,
            delivery=delivery,
            size=10 if verb in _STORED else rng.choice(sizes),
            pace_ms=200 if verb in _STORED else 40,
            pause_ms=1,
        )
        for verb in _verbs(row.sender, row.receiver)
        if not (row.is_tunnel and verb in _STORED)
        for delivery in _deliveries(verb, row.sender)
    ]


def _new_flows(row: _Row) -> list[Flow]:
    if row.sender not in _PYTHON or row.receiver not in _PYTHON:
        return []
    return [
        Flow(verb="call_all", size=1000, pace_ms=40, pause_ms=1),
        Flow(verb="latest", size=1000, pace_ms=_LATEST_MS // 4, pause_ms=_LATEST_MS),
    ]


def _last_flows(row: _Row, rng: random.Random) -> list[Flow]:
    """Return the flows that load the stop. Only a stream that passes the stopping node outlasts its drain."""
    flows = []
    if row.who != SENDER:  # a sender awaits its own calls before it stops
        flows.append(Flow(verb="call", role="long_call", count=1, pause_ms=_LONG_CALL_MS))
    if row.who in _NODE_WHOS and {row.sender, row.receiver} <= {*_PYTHON}:
        flows += [Flow(verb=it, role="long_stream", count=1, pace_ms=_LONG_ITEM_MS) for it in ("download", "upload")]
    if row.backlog in _STORED:
        count = 1400 if row.sender == PLAIN and row.who == SENDER else 100  # beyond a bridge's high-water mark
        flows.append(Flow(verb=row.backlog, role="backlog", size=100, count=count, pause_ms=_BACKLOG_MS // count))
    elif row.backlog:
        count = 1500 if row.receiver in MEMBERS else 500  # beyond a member's full flow, and within a client's queue
        size = 1000 if row.is_slow else 20_000
        delivery = _delivery(row.backlog, row)
        flows.append(
            Flow(
                verb=row.backlog,
                role="backlog",
                delivery=delivery,
                size=size,
                count=count,
                pause_ms=_BACKLOG_MS // count,
            )
        )
    if row.large:
        count = 3 if row.how == "exit" and not row.is_slow else 1  # some chunks must still wait in the socket
        is_python = {row.sender, row.receiver}.isdisjoint((PLAIN, "typescript", "c"))
        size = _SLOW_LARGE if row.is_slow else _LARGE if is_python else _FRAME_LARGE
        flows.append(Flow(verb=row.large, role="large", delivery=_delivery(row.large, row), size=size, count=count))
        if (row.who, row.how, size) == (SENDER, "exit", _LARGE):
            flows.append(Flow(verb="event", role="script", size=size, count=_SCRIPTS))
    return flows
