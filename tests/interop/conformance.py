"""What a client has to do, one function each: the conformance script that every language goes through.

The first line of a function's docstring is its row in the table of languages.
"""

import contextlib
import json
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgpack
import pytest

import fdn.sync
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.keys.rules import Rule
from fdn.testing import NodeProcess, ProcessCluster, eventually, first_line
from fdn.transports.zmq.keypair import new_keypair
from tests.interop.listener import Listener
from tests.interop.peers import PATIENCE_S, PATIENT, Failure, Peer

__all__ = ("CAPABILITIES", "Scene")

APP: Final = "tests.interop.apps:app"
_LARGE: Final = bytes(range(256)) * 1024
_BYE: Final = 4
_CALL: Final = 5
_REPLY: Final = 6
_ERROR: Final = 7
_SUBSCRIBE: Final = 12


class Scene:
    """What all languages share: two nodes, one that was killed and started again, and one with keys.

    Attributes:
        first: Whom the programs are connected to, but for the beginning.
        script: A thin client in Python, at the other node.
        keyed: The one with keys.
        reborn: Whom the programs were connected to when it was killed.
    """

    def __init__(self, first: NodeProcess, script: fdn.sync.Client, keyed: "Keyed", reborn: NodeProcess) -> None:
        self.first = first
        self.script = script
        self.keyed = keyed
        self.reborn = reborn
        self._here: set[Peer] = set()

    @classmethod
    @contextlib.contextmanager
    def set(cls, peers: list[Peer]) -> Iterator["Scene"]:
        """Start the nodes, and meanwhile let the programs see one of them die and come back."""
        # Behind a proxy a node keeps its endpoint.
        with ProcessCluster(environment=PATIENT) as cluster, ProcessCluster(faults=True) as other:
            [reborn] = other.start(app=APP)
            for peer in peers:
                connect(peer, endpoints=[reborn.endpoint], cluster="test")
                peer.news("connected")
            reborn.kill()
            for peer in peers:
                peer.news("lost")
            reborn.launch([])
            keyed = Keyed(cluster)
            first, second = cluster.start(2, app=APP)
            reborn.wait_ready()
            with second.client(timeout_s=PATIENCE_S) as script:
                yield cls(first, script, keyed, reborn)

    def meet(self, peer: Peer) -> None:
        """Let a program be connected to the first node."""
        if peer not in self._here:
            connect(peer, endpoints=[self.first.endpoint], cluster="test")
            self._here.add(peer)

    def leave(self, peer: Peer) -> None:
        """The program is going to be connected elsewhere."""
        self._here.discard(peer)

    def dropped(self) -> list[str]:
        """What the first node could not read, as its log says."""
        return [line for line in self.first.log.splitlines() if "dropped a message" in line]

    def state(self, name: str) -> int:
        """What the services of the first node have counted."""
        return int(self.script.call(f"state@{self.first.name}", name))

    def offered(self, name: str) -> bool:
        """Whether the other node knows of a service."""
        return any(row["service"] == name for row in self.script.call("fdn.node.services", channel="coordination"))


def connect(peer: Peer, **how: Any) -> Any:
    """Connect, again if need be: on a busy machine a node may answer later than a client waits."""
    for _ in range(5):
        with contextlib.suppress(Failure):
            return peer.ask("connect", **how)
    return peer.ask("connect", **how)


class Keyed:
    """A node with keys, and a client that it admits."""

    def __init__(self, cluster: ProcessCluster) -> None:
        folder = KeyFolder(cluster.folder / "keys")
        folder.init()
        self.node, secret = new_keypair()
        key_file = folder.issue(AuthorizedKey("node", "k1", self.node), secret)
        self.public, self.secret = new_keypair()
        folder.issue(AuthorizedKey("client", "shop", self.public), self.secret)
        folder.set_rule(Rule("allow", "shop", "call", "math.*"))
        arguments = (
            "--key-file",
            str(key_file),
            "--data-dir",
            str(cluster.folder / "k1"),
            "--bind",
            "tcp://127.0.0.1:0",
        )
        self._process = cluster.spawn("node", "run", "--json", "--cluster", "test", "--alone", *arguments, APP)
        self._ready: dict[str, Any] = {}

    @property
    def endpoint(self) -> str:
        if not self._ready:
            self._ready = json.loads(first_line(self._process))
        return str(self._ready["endpoint"])

    def keys(self, **others: bytes) -> dict[str, bytes]:
        """What a program is given: the client's pair and the keys that the node may have."""
        another, _ = new_keypair()
        return {"public": self.public, "secret": self.secret, "nodes": another + self.node, **others}


# --- the script -------------------------------------------------------------------------------------------------------


def handshake(peer: Peer, scene: Scene) -> None:
    """completes the handshake, and reports a refusal"""
    scene.leave(peer)
    with pytest.raises(Failure, match="test") as refused:
        peer.ask("connect", endpoints=[scene.first.endpoint], cluster="other")
    assert refused.value.code == "wrong_cluster"
    met = connect(peer, endpoints=[scene.first.endpoint], cluster="test")
    assert met == {"node": scene.first.id, "name": scene.first.name}


def call(peer: Peer, scene: Scene) -> None:
    """calls a service, and receives its errors"""
    scene.meet(peer)
    assert peer.ask("call", to="math.add", body={"a": 2, "b": 3}) == 5
    values = {"text": "Zoë", "bytes": b"\0\xff", "list": [None, True, -1.5, 2**40, -(2**40)], "x" * 40: {}}
    assert peer.ask("call", to="echo", body=values) == values
    with pytest.raises(Failure, match="bread is sold out") as failed:
        peer.ask("call", to="buy", body="bread")
    assert (failed.value.code, failed.value.body["hint"]) == ("overloaded", "come back tomorrow")


def serve(peer: Peer, scene: Scene) -> None:
    """serves a name"""
    name = peer.name("echo")
    scene.leave(peer)
    with Listener() as listener:
        connected = peer.tell("connect", endpoints=[listener.endpoint], cluster="bytes")
        listener.read()
        peer.result(connected)
        peer.tell("serve", to=name, **{"as": "echo"})
        assert listener.read()[:2] == [_SUBSCRIBE, name]
        listener.send("data", [_CALL, name, 2**64 - 1, 0, None, "an id that is no signed number"])
        assert listener.read()[:3] == [_REPLY, "", 2**64 - 1]
    scene.meet(peer)
    peer.ask("serve", to=name, **{"as": "echo"})
    eventually(f"{name} is known", lambda: scene.offered(name), PATIENCE_S)
    assert [scene.script.call(name, value) for value in (1, "Zoë", [None])] == [1, "Zoë", [None]]


def values(peer: Peer, scene: Scene) -> None:
    """keeps a number's value or refuses it, and fails only the call whose result it cannot encode"""
    scene.meet(peer)
    numbers = [2**64 - 1, 2**63 + 5, -(2**63)]
    assert peer.ask("call", to="echo", body=numbers) == numbers
    if peer.language == "c":  # a C handler writes its own MessagePack
        return
    name = peer.name("sample")
    peer.ask("serve", to=name, **{"as": "sample"})
    eventually(f"{name} is known", lambda: scene.offered(name), PATIENCE_S)
    for sample in ("huge", "negative", "object", "cycle", *(() if peer.language == "java" else ("decimal",))):
        with pytest.raises(fdn.Error) as refused:
            scene.script.call(name, sample)
        assert not isinstance(refused.value, fdn.Unreachable | fdn.NotFound | fdn.DeadlineExceeded), sample
    if peer.language == "java":
        assert scene.script.call(name, "decimal") == "19.99"
    assert scene.script.call(name, "fraction") == 0.75


def stream(peer: Peer, scene: Scene) -> None:
    """reads a streamed reply"""
    scene.meet(peer)
    assert peer.items(peer.tell("stream", to="count", body={"n": 500})) == [*range(500)]
    number = peer.tell("stream", to="run_dry", body=3)
    with pytest.raises(Failure, match="only 3 left"):
        peer.result(number)
    assert [line["item"] for line in peer.said(number, "item")] == [0, 1, 2]


def deadline(peer: Peer, scene: Scene) -> None:
    """gives up at its deadline, and the work ends"""
    scene.meet(peer)
    with pytest.raises(Failure) as failed:
        peer.ask("call", to=f"slow@{scene.first.name}", body=peer.name("late"), timeout_ms=200)
    assert failed.value.code == "deadline_exceeded"
    eventually("the work has ended", lambda: scene.state(peer.name("late")) == 0, PATIENCE_S)


def cancel(peer: Peer, scene: Scene) -> None:
    """cancels"""
    scene.meet(peer)
    number = peer.tell("call", to=f"slow@{scene.first.name}", body=peer.name("unwanted"), timeout_ms=60_000)
    eventually("it runs", lambda: scene.state(peer.name("unwanted")) == 1, PATIENCE_S)
    peer.ask("cancel", of=number)
    with pytest.raises(Failure) as failed:
        peer.result(number)
    assert failed.value.code == "cancelled"
    eventually("it has ended", lambda: scene.state(peer.name("unwanted")) == 0, PATIENCE_S)


def publish(peer: Peer, scene: Scene) -> None:
    """publishes"""
    scene.meet(peer)
    subject = peer.name("paid")
    heard: list[Any] = []
    with scene.script.subscribe(subject, lambda event: heard.append(event.payload)):
        for number in range(3):
            peer.ask("publish", to=subject, body=number)
        eventually("all three are heard", lambda: heard == [0, 1, 2], PATIENCE_S)


def subscribe(peer: Peer, scene: Scene) -> None:
    """subscribes with wildcards, and in a queue group"""
    scene.meet(peer)
    root = peer.name("orders")
    wild = peer.tell("subscribe", to=f"{root}.*.created")
    group = [peer.tell("subscribe", to=f"{root}.>", queue="billing") for _ in range(2)]
    assert [peer.result(number) for number in (wild, *group)] == [[], [], []]
    for number in range(20):
        scene.script.publish(f"{root}.eu.{'created' if number % 2 else 'paid'}", number)
    assert [peer.next(wild, "event") for _ in range(10)] == [*range(1, 20, 2)]
    shares: list[list[int]] = [[], []]
    while sum(map(len, shares)) < 20:  # each event once, whoever of the two gets it
        for share, number in zip(shares, group, strict=True):
            share += [line["event"] for line in peer.said(number, "event")]
    assert sorted(shares[0] + shares[1]) == [*range(20)]


def lock(peer: Peer, scene: Scene) -> None:
    """waits for a lock, writes under it, and is fenced once it has lost it"""
    scene.meet(peer)

    def tell(request: str, **body: Any) -> int:
        return peer.tell("call", to=request, body=body, channel="coordination")

    def ask(request: str, **body: Any) -> Any:
        return peer.result(tell(request, **body))

    def other(request: str, **body: Any) -> Any:
        return scene.script.call(request, body, channel="coordination")

    till = {"kind": "lock", "name": peer.name("till")}
    # With it consensus begins, which takes as long as the machine likes.
    holder = other("fdn.session.open", owner="the one before", ttl_s=600, timeout_s=PATIENCE_S)
    before = other("fdn.line.enter", session=holder, **till)
    session = ask("fdn.session.open", owner="another language", ttl_s=600)
    claim = ask("fdn.line.enter", session=session, **till)
    assert (before["token"] > 0, claim["token"]) == (True, 0)
    waits = tell("fdn.line.wait", claim=claim["claim"], until="held", wait_s=30, **till)
    assert other("fdn.line.leave", claim=before["claim"], **till)
    token = peer.result(waits)["token"]
    assert token > before["token"]
    assert ask("fdn.session.renew", session=session) is True

    write = {"then": [{"op": "put", "key": till["name"], "value": "mine"}], "guards": [{**till, "token": token}]}
    assert ask("fdn.kv.txn", **write)["succeeded"]
    assert other("fdn.line.leave", claim=claim["claim"], **till)  # as an operator who takes it away
    with pytest.raises(Failure, match="nobody holds lock") as refused:
        ask("fdn.kv.txn", **write)
    assert refused.value.code == "conflict"
    ask("fdn.session.close", session=session)


def watch(peer: Peer, scene: Scene) -> None:
    """watches a key"""
    scene.meet(peer)

    def ask(**body: Any) -> int:
        return peer.tell("call", to="fdn.kv.watch", body=body, channel="coordination")

    key = peer.name("config")
    known = peer.result(ask(key=key, prefix=False, wait_s=0))["next"]
    coming = ask(key=key, prefix=False, since=known, wait_s=30)
    scene.script.kv.put(key, b"blue")
    [change] = peer.result(coming)["changes"]
    assert (change["key"], change["now"]["value"], change["before"]) == (key, b"blue", None)


def submit(peer: Peer, scene: Scene) -> None:
    """submits a task, and reads its result"""
    scene.meet(peer)
    task = {"id": peer.name("sum"), "args": [2], "kwargs": {"b": 3}}
    assert peer.ask("call", to="fdn.task.submit", body={"name": "add_later", "tasks": [task]}) == [task["id"]]
    found = peer.ask("call", to="fdn.task.get", body={"name": "add_later", "id": task["id"], "wait_s": 50})
    assert (found["state"], found["result"]) == ("succeeded", 5)


def work(peer: Peer, scene: Scene) -> None:
    """runs a task that Python has submitted"""
    scene.meet(peer)
    name = peer.name("job")
    peer.ask("serve", to=f"fdn.task.{name}", **{"as": "echo"})
    run = scene.script.submit(name, "Zoë", size=2**40, id="first")
    echoed = run.result(PATIENCE_S)
    echoed.pop("announce", None)  # of a client with the feature `begun`
    assert echoed == {"id": "first", "attempt": 1, "args": ["Zoë"], "kwargs": {"size": 2**40}}


def consume(peer: Peer, scene: Scene) -> None:
    """consumes a durable stream"""
    scene.meet(peer)
    subject, group = f"stored.{peer.name('paid')}", peer.name("billing")
    scene.script.streams.create("stored", "stored.>", copies=1)
    scene.script.publish(subject, "before the group exists", durable=True)
    peer.ask("serve", to=f"fdn.durable.{group}", pattern=subject, **{"as": "echo"})
    scene.script.publish(subject, "afterwards", durable=True)

    def row() -> Any:
        return scene.script.call("fdn.stream.groups", {"stream": "stored", "group": group}, channel="coordination")[0]

    eventually("both events are acknowledged", lambda: row()["handled"] == 2, PATIENCE_S)
    assert (row()["lag"], row()["redelivered"], row()["dead"]) == (0, 0, 0)


def attachment(peer: Peer, scene: Scene) -> None:
    """sends and receives attachments"""
    scene.leave(peer)
    with Listener() as listener:
        connected = peer.tell("connect", endpoints=[listener.endpoint], cluster="bytes")
        listener.read()
        peer.result(connected)
        number = peer.tell("call", to="a.b", body=_LARGE)
        kind, _, id_, _, meta, body = listener.read()
        assert (kind, meta[6], body) == (_CALL, [0], msgpack.ExtType(3, b"\0\0"))
        assert [msgpack.unpackb(frame) for frame in listener.beside] == [_LARGE]
        answer = [_REPLY, "", id_, 0, {6: [1, 0]}, {"a": msgpack.ExtType(1, b"\0\1"), "b": msgpack.ExtType(1, b"\0\0")}]
        listener.send_bytes("data", b"\x01" + msgpack.packb([answer]), b"first", _LARGE)
        assert peer.result(number) == {"a": b"first", "b": _LARGE}
    scene.meet(peer)
    assert peer.ask("call", to="echo", body=_LARGE) == _LARGE


def reconnect(peer: Peer, scene: Scene) -> None:
    """reconnects after its node is killed and restarted"""
    assert peer.news("connected")["connected"]["node"] == scene.reborn.id
    assert peer.ask("call", to="math.add", body={"a": 2, "b": 3}) == 5


def resubscribe(peer: Peer, scene: Scene) -> None:
    """reconnects after a BYE, and repeats a SUBSCRIBE that the next node refuses"""
    name = peer.name("again")
    scene.leave(peer)
    with Listener() as listener:

        def answer_subscribe(kind: int, body: Any = None) -> None:
            asked = listener.read()
            assert asked[:2] == [_SUBSCRIBE, name]
            listener.send("data", [kind, "", asked[2], 0, None, body])

        connected = peer.tell("connect", endpoints=[listener.endpoint], cluster="bytes")
        listener.read()
        peer.result(connected)
        served = peer.tell("serve", to=name, **{"as": "echo"})
        answer_subscribe(_REPLY)
        peer.result(served)
        listener.send("coordination", [_BYE, "", 0, 0, None, {"reason": "it stops"}])
        listener.read()
        answer_subscribe(_ERROR, {"code": "no_quorum", "message": "the voters are starting"})
        answer_subscribe(_REPLY)
        listener.send("data", [_CALL, name, 1, 0, None, "served"])
        assert listener.read()[5] == "served"
    scene.meet(peer)


def keys(peer: Peer, scene: Scene) -> None:
    """authenticates with CURVE, and is subject to permissions"""
    scene.leave(peer)
    connect(peer, endpoints=[scene.keyed.endpoint], cluster="test", name="shop", keys=scene.keyed.keys())
    assert peer.ask("call", to="math.add", body={"a": 2, "b": 3}) == 5
    with pytest.raises(Failure) as denied:
        peer.ask("call", to="echo", body=1)
    assert denied.value.code == "denied"


def wrong_key(peer: Peer, scene: Scene) -> None:
    """is refused with a key that is not authorised, and under another's name"""
    scene.leave(peer)
    public, secret = new_keypair()
    for name, given, code in (
        ("shop", scene.keyed.keys(public=public, secret=secret), {"denied", "unreachable"}),
        ("bank", scene.keyed.keys(), {"denied"}),
    ):
        with pytest.raises(Failure) as refused:
            peer.ask("connect", endpoints=[scene.keyed.endpoint], cluster="test", name=name, keys=given)
        assert refused.value.code in code


def goodbye(peer: Peer, scene: Scene) -> None:
    """says BYE, which withdraws its services"""
    scene.meet(peer)
    name = peer.name("last")
    peer.ask("serve", to=name, **{"as": "echo"})
    eventually("it is known", lambda: scene.offered(name), PATIENCE_S)
    peer.ask("bye")
    assert peer.process.wait(PATIENCE_S) == 0
    eventually("its service is withdrawn", lambda: not scene.offered(name), PATIENCE_S)


# In this order: the first sees what happened while the scene was set, and nothing comes after the last.
CAPABILITIES: Final[dict[str, Callable[[Peer, Scene], None]]] = {
    check.__name__: check
    for check in (
        *(reconnect, handshake, call, serve, values, stream, deadline, cancel, publish, subscribe),
        *(lock, watch, submit, work, consume, attachment, resubscribe, keys, wrong_key, goodbye),
    )
}
