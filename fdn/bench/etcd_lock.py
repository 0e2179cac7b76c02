"""Benchmarks etcd's lock service (`v3lock`) over one persistent connection, for comparison."""

import itertools
import time
from collections.abc import Callable
from typing import Any, Final

from fdn.bench.etcd import GrpcConnection, decode_fields, varint
from fdn.bench.round_statistics import latency
from fdn.bench.worker import serve_commands
from fdn.errors import Error

__all__ = ("locker",)

_GRANT: Final = "/etcdserverpb.Lease/LeaseGrant"
_LOCK: Final = "/v3lockpb.Lock/Lock"
_UNLOCK: Final = "/v3lockpb.Lock/Unlock"
_TTL_S: Final = 600  # longer than any measurement, so that no renewal is needed


def locker(port: int) -> None:
    """In a worker: acquire etcd locks on the controller's commands."""
    with GrpcConnection(port) as connection:
        work: dict[str, Callable[..., dict[str, Any]]] = {"alone": _uncontended, "contended": _contended}
        serve_commands({}, lambda command: work[command.pop("order")](connection, **command))


def _uncontended(connection: GrpcConnection, seconds: float) -> dict[str, Any]:
    """Acquire and release an uncontended lock in a loop, as `fdn.bench.lock_nodes` does with fdn's."""
    clock, durations_s, lock = time.perf_counter, list[float](), _lock_request("alone", _lease(connection))
    ends_at = clock() + seconds
    while (started := clock()) < ends_at:
        connection.call(_LOCK, lock)
        key = _key(connection.next_reply()[1])
        durations_s.append(clock() - started)
        connection.call(_UNLOCK, _bytes_field(1, key))
        connection.next_reply()
    return latency(durations_s) | {"locks": len(durations_s)}


def _contended(connection: GrpcConnection, seconds: float, contenders: int) -> dict[str, Any]:
    """Let `contenders` clients, each with its own lease, compete for one lock.

    The latencies are hand-over times, from a release to the next grant. `fairness` is the share of consecutive grants
    that follow the order of their requests.
    """
    clock, hand_overs_s, granted = time.perf_counter, list[float](), list[int]()
    requests = [_lock_request("contended", _lease(connection)) for _ in range(contenders)]
    waiting = {connection.call(_LOCK, request): request for request in requests}
    releasing: dict[int, bytes] = {}
    released_at, started = 0.0, clock()
    while waiting or releasing:
        call, reply = connection.next_reply()
        if call in waiting:
            if released_at:
                hand_overs_s.append(clock() - released_at)
            granted.append(call)  # stream ids rise in the order of the requests
            released_at = clock()
            releasing[connection.call(_UNLOCK, _bytes_field(1, _key(reply)))] = waiting.pop(call)
        else:
            request = releasing.pop(call)
            if clock() - started < seconds:
                waiting[connection.call(_LOCK, request)] = request
    in_order = sum(later > earlier for earlier, later in itertools.pairwise(granted))
    fairness = in_order / max(1, len(granted) - 1)
    return {"locks": len(granted), "elapsed_s": clock() - started, "fairness": fairness, **latency(hand_overs_s)}


def _lease(connection: GrpcConnection) -> int:
    """Grant a lease, and return its id. The TTL is field 1 of the request, and the id is field 2 of the response."""
    connection.call(_GRANT, b"\x08" + varint(_TTL_S))
    lease: int = decode_fields(connection.next_reply()[1])[2]
    return lease


def _lock_request(name: str, lease: int) -> bytes:
    """Encode a LockRequest: field 1 is the name, and field 2 the lease."""
    return _bytes_field(1, name.encode()) + b"\x10" + varint(lease)


def _key(reply: bytes) -> bytes:
    """Return the ownership key of a LockResponse, which the Unlock call needs."""
    key = decode_fields(reply).get(2)
    if not isinstance(key, bytes):
        raise Error("etcd did not grant the lock")
    return key


def _bytes_field(number: int, content: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(content)) + content
