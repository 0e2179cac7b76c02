"""Small programs for ZeroMQ's patterns. They know only ZeroMQ, and each run gives the same arrivals.

A fault breaks connections, which loses their messages in plain ZeroMQ too. So a pattern without retries calls
`disturb` while nothing is in flight, and a pattern with retries calls it in the middle of its requests.
"""

import asyncio
import collections
import itertools
from collections.abc import Sequence
from typing import Any, Final

import zmq
from zmq.asyncio import Poller, Socket

from tools.soaks.bridge.stage import Pattern, Stage

__all__ = ("PATTERNS",)

_REQUESTS: Final = 20  # of each client
_CLIENTS: Final = (b"ann", b"bob", b"cy")
_RETRY_MS: Final = 2500
_BEAT_MS: Final = 200
_BEATS_MISSED_MAX: Final = 10
_NOTICE_S: Final = 0.5  # in which a sender's ZeroMQ notices that a connection has ended
_READY: Final = b"\1"
_BEAT: Final = b"\2"


# -- request and reply


async def _ask_all(stage: Stage, name: bytes, head: Sequence[bytes] = (), **options: Any) -> None:
    socket = await stage.open(zmq.REQ, **options)
    for number in range(_REQUESTS):
        await socket.send_multipart([*head, name, b"%d" % number])
        stage.note(name.decode(), await socket.recv_multipart())


async def _ask_with_retries(stage: Stage, name: bytes) -> None:
    """Repeat each request on a new socket until its reply comes."""
    socket = await stage.open(zmq.REQ)
    for number in range(_REQUESTS):
        if name == _CLIENTS[0] and number == _REQUESTS // 4:
            stage.serve(_disturb(stage))
        await socket.send_multipart([name, b"%d" % number])
        while not await socket.poll(_RETRY_MS):
            socket.close()
            socket = await stage.open(zmq.REQ)
            await socket.send_multipart([name, b"%d" % number])
        stage.note(name.decode(), await socket.recv_multipart())


async def _disturb(stage: Stage) -> None:
    await stage.disturb()


async def _reply_all(stage: Stage, count: float = float("inf"), **options: Any) -> None:
    """Answer `count` requests, and crash with the next one."""
    with await stage.open(zmq.REP, binds=True, **options) as socket:
        for number in itertools.count():
            request = await socket.recv_multipart()
            if number >= count:
                return
            await asyncio.sleep(0.02 if stage.plan.is_slow else 0)
            await socket.send_multipart([*request, b"done"])


async def request_reply(stage: Stage) -> None:
    """Several REQs ask one REP."""
    stage.serve(_reply_all(stage))
    await asyncio.gather(*(_ask_all(stage, name) for name in _CLIENTS))


async def lazy_pirate(stage: Stage) -> None:
    """REQs retry, so they survive a crash of their REP."""

    async def server() -> None:
        if stage.plan.restarts:
            await _reply_all(stage, _REQUESTS)
            await asyncio.sleep(stage.plan.pause_s)
        await _reply_all(stage)

    stage.serve(server())
    await asyncio.gather(*(_ask_with_retries(stage, name) for name in _CLIENTS))


async def curve(stage: Stage) -> None:
    """A REQ and a REP encrypt from end to end."""
    server, client = zmq.curve_keypair(), zmq.curve_keypair()
    stage.serve(_reply_all(stage, curve_server=True, curve_secretkey=server[1]))
    await _ask_all(stage, _CLIENTS[0], curve_serverkey=server[0], curve_publickey=client[0], curve_secretkey=client[1])


async def _ask_router(stage: Stage, wanted: int) -> None:
    """DEALERs ask a ROUTER that answers `replies` times. Each DEALER reads `wanted` replies to a request."""

    async def server() -> None:
        socket = await stage.open(zmq.ROUTER, binds=True)
        while True:
            request = await socket.recv_multipart()
            for part in range(stage.plan.replies):
                await socket.send_multipart([*request, b"part %d" % part])
                await asyncio.sleep(0.005)

    async def client(name: bytes) -> None:
        socket = await stage.open(zmq.DEALER)
        for number in range(_REQUESTS):
            await socket.send_multipart([name, b"%d" % number])
            parts = 0
            while parts < wanted:
                reply = await socket.recv_multipart()
                if reply[0] != name or reply[-1] < b"part %d" % wanted:  # it skips its own further replies
                    stage.note(name.decode(), reply)
                    parts += 1

    stage.serve(server())
    await asyncio.gather(*map(client, _CLIENTS))


async def first_reply(stage: Stage) -> None:
    """Each DEALER needs only the first reply to its request, and must get no reply of another DEALER."""
    await _ask_router(stage, 1)


async def several_replies(stage: Stage) -> None:
    """Each DEALER reads all replies to its request."""
    await _ask_router(stage, stage.plan.replies)


# -- brokers


async def _broker(stage: Stage) -> None:
    """Give each request to the worker that has waited longest. Idle workers get heartbeats."""
    clients = await stage.open(zmq.ROUTER, 0, binds=True)
    workers = await stage.open(zmq.ROUTER, 1, binds=True)
    idle: dict[bytes, None] = {}
    while True:
        poller = Poller()
        poller.register(workers, zmq.POLLIN)
        if idle:
            poller.register(clients, zmq.POLLIN)
        readable = dict(await poller.poll(_BEAT_MS))
        if workers in readable:
            worker, _, *reply = await workers.recv_multipart()
            idle[worker] = None
            if reply == [_BEAT]:
                await workers.send_multipart([worker, b"", _BEAT])
            elif reply != [_READY]:
                await clients.send_multipart(reply)
        elif clients in readable:
            del idle[worker := next(iter(idle))]
            await workers.send_multipart([worker, b"", *await clients.recv_multipart()])


async def _ready_worker(stage: Stage) -> None:
    socket = await stage.open(zmq.REQ, 1)
    await socket.send(_READY)
    while True:
        await socket.send_multipart([*await socket.recv_multipart(), b"done"])


async def load_balancing(stage: Stage) -> None:
    """REQ workers announce READY to a broker with two ROUTERs."""
    for program in (_broker(stage), _ready_worker(stage), _ready_worker(stage)):
        stage.serve(program)
    await asyncio.gather(*(_ask_all(stage, name) for name in _CLIENTS))


async def simple_pirate(stage: Stage) -> None:
    """Clients that retry use the load-balancing broker, and survive a worker's crash."""

    async def crashing_worker() -> None:
        with await stage.open(zmq.REQ, 1) as socket:
            await socket.send(_READY)
            await socket.recv_multipart()

    for program in (_broker(stage), crashing_worker(), _ready_worker(stage)):
        stage.serve(program)
    await asyncio.gather(*(_ask_with_retries(stage, name) for name in _CLIENTS[1:]))


async def paranoid_pirate(stage: Stage) -> None:
    """Workers exchange heartbeats with the broker, and connect again when its heartbeats stop."""

    async def worker() -> None:
        while True:
            with await stage.open(zmq.DEALER, 1) as socket:
                await socket.send_multipart([b"", _READY])
                missed = 0
                while missed < _BEATS_MISSED_MAX:
                    if not await socket.poll(_BEAT_MS):
                        missed += 1
                        await socket.send_multipart([b"", _BEAT])
                    elif (request := await socket.recv_multipart()) == [b"", _BEAT]:
                        missed = 0
                        beaten.set()
                    else:
                        await socket.send_multipart([*request, b"done"])

    beaten = asyncio.Event()
    for program in (_broker(stage), worker(), worker()):
        stage.serve(program)
    await beaten.wait()
    await asyncio.gather(*(_ask_with_retries(stage, name) for name in _CLIENTS))


async def majordomo(stage: Stage) -> None:
    """Clients and workers share one ROUTER of a broker, which keeps a queue for each service."""

    async def broker() -> None:
        socket = await stage.open(zmq.ROUTER, binds=True)
        requests = collections.defaultdict[bytes, list[list[bytes]]](list)
        idle = collections.defaultdict[bytes, list[bytes]](list)
        services: dict[bytes, bytes] = {}  # by worker
        while True:
            match await socket.recv_multipart():
                case [sender, b"", b"MDPC01", service, *body]:
                    requests[service].append([sender, b"", *body])
                case [sender, b"", b"MDPW01", b"\1", service]:
                    services[sender] = service
                    idle[service].append(sender)
                case [sender, b"", b"MDPW01", b"\3", client, b"", *body]:
                    idle[service := services[sender]].append(sender)
                    await socket.send_multipart([client, b"", b"MDPC01", service, *body])
            while requests[service] and idle[service]:
                await socket.send_multipart([idle[service].pop(0), b"", b"MDPW01", b"\2", *requests[service].pop(0)])

    async def worker(service: bytes) -> None:
        socket = await stage.open(zmq.DEALER)
        await socket.send_multipart([b"", b"MDPW01", b"\1", service])
        while True:
            _, _, _, *request = await socket.recv_multipart()
            await socket.send_multipart([b"", b"MDPW01", b"\3", *request, service])

    stage.serve(broker())
    for name in _CLIENTS:
        stage.serve(worker(b"for " + name))
    await asyncio.gather(*(_ask_all(stage, name, [b"MDPC01", b"for " + name]) for name in _CLIENTS))


# -- one way


async def pipeline(stage: Stage) -> None:
    """A PUSH sends two batches of jobs to a PULL, which may be late or slow, and may restart between them."""
    plan = stage.plan
    batch = 15_000 if plan.is_slow else 100  # a slow PULL's batch exceeds all buffers on its way
    has_batch, may_go_on = asyncio.Event(), asyncio.Event()

    async def ventilator() -> None:
        socket = await stage.open(zmq.PUSH, binds=not plan.is_flipped)
        for number in range(2 * batch):
            if number == batch:
                await has_batch.wait()
                await stage.disturb()
                await asyncio.sleep(_NOTICE_S if plan.restarts else 0)
                may_go_on.set()
            await socket.send_multipart([b"%d" % number, bytes(1000)])

    async def read_batch(socket: Socket) -> None:
        for number in range(batch):
            stage.note("worker", await socket.recv_multipart())
            if plan.is_slow and not number:
                await asyncio.sleep(plan.pause_s)

    stage.serve(ventilator())
    socket = await stage.open(zmq.PULL, binds=plan.is_flipped, rcvhwm=10)
    await read_batch(socket)
    if plan.restarts:
        socket.close()
    has_batch.set()
    if plan.restarts:
        await may_go_on.wait()
        await asyncio.sleep(plan.pause_s)
        socket = await stage.open(zmq.PULL, binds=plan.is_flipped, rcvhwm=10)
    await read_batch(socket)


async def _probe(publisher: Socket, subscriber: Socket, probe: bytes) -> None:
    """Publish probes until the subscription works."""
    while not (await subscriber.poll(20) and await subscriber.recv_multipart() == [probe]):
        await publisher.send(probe)


async def publish_subscribe(stage: Stage) -> None:
    """A SUB filters messages of every shape, while an earlier SUB of all messages may leave."""
    publisher, earlier = await asyncio.gather(stage.open(zmq.PUB, binds=True), stage.open(zmq.SUB, subscribe=b""))
    await stage.disturb()
    await _probe(publisher, earlier, b"news.probe 1")
    subscriber = await stage.open(zmq.SUB, subscribe=b"news.")
    await _probe(publisher, subscriber, b"news.probe 2")

    async def publish() -> None:
        for number in range(200):
            body = b"%d" % number
            for message in ([b"news.eu", body], [b"news.us " + body], [b"news." + bytes(300) + body], [b"ads", body]):
                await publisher.send_multipart(message)
            if stage.plan.restarts and number == 100:
                earlier.close()
            await asyncio.sleep(0)
        await publisher.send(b"news.end")

    stage.serve(publish())
    await asyncio.sleep(stage.plan.pause_s if stage.plan.is_slow else 0)
    while (message := await subscriber.recv_multipart()) != [b"news.end"]:
        if not message[0].startswith(b"news.probe"):
            stage.note("subscriber", message)


async def last_value_cache(stage: Stage) -> None:
    """An XPUB sees each subscription, and answers it with the topic's last value."""

    async def cache() -> None:
        socket = await stage.open(zmq.XPUB, binds=True, xpub_verbose=True)
        while True:
            if (change := await socket.recv())[0]:
                await socket.send_multipart([change[1:], b"last value of " + change[1:]])

    stage.serve(cache())
    for topic in (b"a", b"b", b"a"):
        with await stage.open(zmq.SUB, subscribe=topic) as socket:
            stage.note("subscribers", await socket.recv_multipart())


async def clone(stage: Stage) -> None:
    """Clients fetch a snapshot from a ROUTER, follow a PUB, and send their own changes to a PULL."""
    state = {b"key %d" % number: b"old" for number in range(10)}

    async def snapshots() -> None:
        socket = await stage.open(zmq.ROUTER, 0, binds=True)
        while True:
            client, _ = await socket.recv_multipart()
            for frames in (*list(state.items()), [b"end"]):
                await socket.send_multipart([client, *frames])

    async def updates() -> None:
        publisher = await stage.open(zmq.PUB, 1, binds=True)
        collector = await stage.open(zmq.PULL, 2, binds=True)
        while True:
            if await collector.poll(20):
                key, value = await collector.recv_multipart()
                state[key] = value
                await publisher.send_multipart([key, value])
            else:
                await publisher.send(b"idle")

    async def client(name: bytes) -> None:
        subscriber = await stage.open(zmq.SUB, 1, subscribe=b"")
        await subscriber.recv_multipart()
        dealer, pusher = await stage.open(zmq.DEALER, 0), await stage.open(zmq.PUSH, 2)
        await dealer.send(b"snapshot")
        copy = []
        while (frames := await dealer.recv_multipart()) != [b"end"]:
            copy.append(frames)
        await pusher.send_multipart([name, b"new"])
        while len(known := dict(it for it in copy if len(it) == 2)) < 10 + len(_CLIENTS):
            copy.append(await subscriber.recv_multipart())
        for row in sorted(known.items()):
            stage.note(name.decode(), row)

    stage.serve(snapshots())
    stage.serve(updates())
    await asyncio.gather(*map(client, _CLIENTS))


async def pair(stage: Stage) -> None:
    """Two PAIRs send to each other at the same time."""

    async def peer(name: str, *, binds: bool) -> None:
        socket = await stage.open(zmq.PAIR, binds=binds)
        for number in range(_REQUESTS):
            await socket.send_multipart([name.encode(), bytes([number]) * 100_000])
        for _ in range(_REQUESTS):
            stage.note(name, await socket.recv_multipart())

    await asyncio.gather(peer("left", binds=True), peer("right", binds=False))


PATTERNS: Final[dict[str, Pattern]] = {
    it.__name__: it
    for it in (
        *(request_reply, lazy_pirate, first_reply, pipeline, publish_subscribe),
        *(several_replies, load_balancing, simple_pirate, paranoid_pirate, majordomo),
        *(last_value_cache, clone, pair, curve),
    )
}
