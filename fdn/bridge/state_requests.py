"""The bridge's `fdn.*` requests for REQ and DEALER programs: keys, locks, barriers, registers, tasks, events.

A request is words in one frame, or one frame for each word. Its reply has the same framing, and begins with `ok`.

A lock belongs to the program's connection, and is released when that connection ends. A stopping bridge releases no
lock, because the program may still work under it. The lock then expires, as after the bridge's death.
"""

import asyncio
import contextlib
import dataclasses
import logging
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from fdn.bridge.bodies import MessageParts, split_head, subject_of
from fdn.bridge.one_way import submit
from fdn.bridge.sockets import BridgeSocket
from fdn.client.client import Client
from fdn.coordination.locks.claims import Hold
from fdn.coordination.locks.lease import LeaseState
from fdn.errors import BadRequest, Conflict, Error, NotFound, Overloaded, Unreachable
from fdn.values.argument_notes import or_omitted
from fdn.values.text import split_list

__all__ = ("REQUESTS", "ProgramConnection", "StateRequests")

_log = logging.getLogger(__name__)
REQUESTS: Final = {
    "fdn.kv.get": "KEY",
    "fdn.kv.put": "KEY VALUE",
    "fdn.kv.cas": "KEY REVISION VALUE",
    "fdn.kv.del": "KEY",
    "fdn.lock.acquire": "NAME",
    "fdn.lock.check": "NAME TOKEN",
    "fdn.lock.put": "NAME TOKEN KEY VALUE",
    "fdn.lock.release": "NAME TOKEN",
    "fdn.barrier.wait": "NAME PARTIES",
    "fdn.quorum.get": "NAME REPLICAS KEY",
    "fdn.quorum.put": "NAME REPLICAS KEY VALUE",
    "fdn.task.submit": "NAME BODY",
    "fdn.stream.publish": "TOPIC BODY",
}
# The parameters that stay bytes, and those that become integers. All others are decoded as text.
_BINARY: Final = ("VALUE", "BODY", "TOPIC")
_NUMBERS: Final = ("REVISION", "TOKEN", "PARTIES")


class ProgramConnection(NamedTuple):
    """The connection on which a request has arrived. `descriptor` is None if ZeroMQ does not report it."""

    routing_id: bytes
    descriptor: int | None


@dataclasses.dataclass(slots=True)
class _ProgramLock:
    """A lock that a program holds. With `lease=`, the timer `lease` releases it when the program falls silent."""

    requester: ProgramConnection
    hold: Hold
    lease: asyncio.TimerHandle | None = None


class StateRequests:
    """Handles the `fdn.*` requests of one socket, and owns the locks of its programs."""

    def __init__(self, socket: BridgeSocket, client: Client) -> None:
        self._socket = socket
        self._client = client
        self._locks: dict[tuple[str, int], _ProgramLock] = {}  # by name and token
        # The tasks that wait for a lock or a barrier, with their programs.
        self._waits: dict[asyncio.Task[Any], ProgramConnection] = {}
        socket.connections.on_disconnect.append(lambda descriptor, opened_at: self.on_gone(descriptor))

    async def handle(self, requester: ProgramConnection, request: MessageParts) -> MessageParts:
        """Carry out a request, and return the reply."""
        results = await self._carry_out(requester, _parsed(request))
        words = [b"ok", *(it if isinstance(it, bytes) else str(it).encode() for it in results)]
        return [b" ".join(words)] if len(request) == 1 else words

    def on_gone(self, connection: bytes | int) -> None:
        """Cancel the waits and release the locks of a connection, given as a routing id or a descriptor.

        A dead program's descriptor may be reused before its last request is read. The failed send of the reply then
        reveals the death, by routing id.
        """
        # `in` tests both fields of the `ProgramConnection` tuple.
        for task in [task for task, requester in self._waits.items() if connection in requester]:
            del self._waits[task]
            task.cancel()
        for key in [key for key, lock in self._locks.items() if connection in lock.requester]:
            self._abandon(key)

    async def _carry_out(self, requester: ProgramConnection, words: list[Any]) -> list[object]:
        client = self._client
        match words:
            case "fdn.kv.get", key:
                # A missing key falls through to the `NotFound` at the end, here and for `fdn.quorum.get`.
                if entry := await client.kv.get(key):
                    return [entry.modified, entry.value]
            case "fdn.kv.put", key, value:
                return [await client.kv.put(key, value)]
            case "fdn.kv.cas", key, revision, value:
                return [await client.kv.cas(key, value, revision=revision)]
            case "fdn.kv.del", key:
                return [(await client.kv.txn(then=[{"op": "delete", "key": key}])).count]
            case "fdn.lock.acquire", name:
                return [await self._acquire(requester, name)]
            case "fdn.lock.check", name, token:
                if (state := self._renewed(requester, name, token).state) is not LeaseState.SAFE:
                    raise Conflict(f"the lease of lock {name!r} is in the state {state}", hint="stop the work")
                return []
            case "fdn.lock.put", name, token, key, value:
                return [await client.kv.put(key, value, guard=self._renewed(requester, name, token))]
            case "fdn.lock.release", name, token:
                # Called for its check: it raises unless this connection holds the lock.
                self._renewed(requester, name, token)
                if not await self._forget((name, token)).release():
                    raise Conflict(f"lock {name!r} was lost meanwhile", hint="another holder may have acquired it")
                return []
            case "fdn.barrier.wait", name, parties:
                with self._waiting(requester):
                    return [await client.barrier(name, parties, ttl=self._socket.options.ttl).wait()]
            case "fdn.quorum.get", name, replicas, key:
                if register := await client.quorum(name, split_list(replicas)).read(key):
                    return [register.value]
            case "fdn.quorum.put", name, replicas, key, value:
                await client.quorum(name, split_list(replicas)).write(key, value)
                return []
            case "fdn.task.submit", name, body:
                return [await submit(client, name, self._socket.body.read([body]), self._socket.options.spread)]
            case "fdn.stream.publish", topic, body:
                await client.publish(subject_of(topic), or_omitted(self._socket.body.read([body])), durable=True)
                return []
        raise NotFound(f"there is no key {words[-1]!r}")

    async def _acquire(self, requester: ProgramConnection, name: str) -> int:
        options = self._socket.options
        if requester.descriptor is None and not options.lease:
            raise BadRequest(
                "the bridge could not notice this program's death, because the program speaks ZMTP 2.0",
                hint="give the program a socket of its own, set lease=, or upgrade its ZeroMQ library",
            )
        if len(self._locks) >= options.limit:
            raise Overloaded(f"this socket holds {options.limit} locks", hint="release some, or raise limit=")
        with self._waiting(requester):
            # This is the lock of `client.lock`, but its renewals end with the client.
            hold = await self._client.rwlock(name, ttl=options.ttl).exclusive().acquire()
        self._locks[name, hold.token] = _ProgramLock(requester, hold)
        return self._renewed(requester, name, hold.token).token

    @contextlib.contextmanager
    def _waiting(self, requester: ProgramConnection) -> Iterator[None]:
        """Cancel the block when the program leaves, so that a dead program does not count at a barrier."""
        if requester.descriptor is not None and requester.descriptor not in self._socket.connections:
            raise Unreachable("the program's connection has ended")
        if len(self._waits) >= (limit := self._socket.options.limit):
            raise Overloaded(f"{limit} requests of this socket wait for locks and barriers", hint="raise limit=")
        task = asyncio.current_task()
        assert task is not None
        self._waits[task] = requester
        try:
            yield
        finally:
            self._waits.pop(task, None)

    def _renewed(self, requester: ProgramConnection, name: str, token: int) -> Hold:
        """Return the hold of a lock that the requester owns, and restart its `lease` timer.

        Raises:
            Conflict: The requester does not hold this lock with this token.
        """
        lock = self._locks.get((name, token))
        if lock is None or lock.requester.routing_id != requester.routing_id:
            raise Conflict(f"this connection does not hold lock {name!r} with token {token}", hint="acquire it again")
        if lock.lease:
            lock.lease.cancel()
        if lease_s := self._socket.options.lease:
            lock.lease = self._socket.loop.call_later(lease_s, self._abandon, (name, token))
        return lock.hold

    def _forget(self, key: tuple[str, int]) -> Hold:
        lock = self._locks.pop(key)
        if lock.lease:
            lock.lease.cancel()
        return lock.hold

    def _abandon(self, key: tuple[str, int]) -> None:
        if not self._socket.is_stopping:
            _log.warning("%s releases lock %r, whose program is gone or silent", self._socket, key[0])
            self._socket.spawn(_release(self._forget(key)))


async def _release(hold: Hold) -> None:
    with contextlib.suppress(Error):  # the renewals have ended, so the lock expires
        await hold.release()


def _parsed(request: MessageParts) -> list[Any]:
    """Return the request's name and its converted arguments. In one frame, a last VALUE or BODY may contain spaces."""
    head, words = split_head(request)
    name = head.decode(errors="replace")
    if name not in REQUESTS:
        raise BadRequest(f"{name!r:.100} is not a request of the bridge", hint=f"use {', '.join(REQUESTS)}")
    parameters = REQUESTS[name].split()
    if len(request) == 1 and words:
        takes_rest = parameters[-1] in _BINARY
        # `words[0]` is the rest of the single frame. A C program may end it with a zero byte.
        words = words[0].split(b" ", len(parameters) - 1) if takes_rest else words[0].removesuffix(b"\0").split()
    try:
        return [name, *(_argument(*pair) for pair in zip(parameters, words, strict=True))]
    except ValueError:
        raise BadRequest(f"expected {name} {REQUESTS[name]}", hint="send one frame, or a frame for each word") from None


def _argument(parameter: str, word: bytes) -> bytes | int | str:
    if parameter in _BINARY:
        return word
    return int(word) if parameter in _NUMBERS else word.decode()
