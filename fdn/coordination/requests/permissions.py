"""Checks a member's consensus request against the access rules of `fdn.keys.rules`, in a cluster with keys."""

from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from fdn.consensus.claims import AddClaim, PushItem, RemoveClaim, ResizeSemaphore, SetClaimValue
from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.machine import Add, Delete, Get, Operation, Put, SessionCommand, Txn, decode_command
from fdn.consensus.machine.commands import RefillQueue, SkipRevisions
from fdn.coordination.key_value.kv_validation import EXPIRY_PREFIX
from fdn.coordination.requests.messages import ConsensusRequest, ConsensusRequestKind, KeyWatchRequest, WaitQueueRequest
from fdn.errors import Error
from fdn.keys.rules import prefix_pattern
from fdn.values.raw_values import is_sequence_mark, written_key

__all__ = ("denial_of",)

_READS: Final = (ConsensusRequestKind.READ, ConsensusRequestKind.LEASE_READ, ConsensusRequestKind.LOCAL_READ)
_gets = msgspec.msgpack.Decoder(Get)
_watches = msgspec.msgpack.Decoder(KeyWatchRequest)
_wait_queue_requests = msgspec.msgpack.Decoder(WaitQueueRequest)


def denial_of(request: ConsensusRequest, check_permission: Callable[[str, str], Error | None]) -> Error | None:
    """Return the error that denies a request, or None. A malformed request is left to the responder.

    Args:
        request: The request of a member.
        check_permission: Takes an action and its subject. Returns the error if the member lacks that permission.
    """
    try:
        actions = list(_actions(request))
    except msgspec.MsgspecError, ValueError, RemoteProtocolError:
        return None
    return next((denied for action, subject in actions if (denied := check_permission(action, subject))), None)


def _actions(request: ConsensusRequest) -> Iterator[tuple[str, str]]:
    """Yield the action and the subject of each permission that a request needs. `about` is the request's kind."""
    if request.about in _READS:
        get = _gets.decode(request.body)
        yield "read", _keys(get.key, get.prefix)
    # a local replica catches up on all keys
    elif request.about is ConsensusRequestKind.COPY:
        yield "read", _keys("", True)
    elif request.about is ConsensusRequestKind.WATCH:
        watched = _watches.decode(request.body)
        yield "read", _keys(watched.key, watched.prefix)
        # the keys and prefixes of a combined watch
        if watched.instead is not None:
            yield from (
                ("read", key) for key in (*watched.instead.keys, *map(prefix_pattern, watched.instead.prefixes))
            )
    # a wait queue; an empty name requests all queues of the kind
    elif request.about is ConsensusRequestKind.LINE:
        queue = _wait_queue_requests.decode(request.body)
        yield "hold", f"{queue.kind.value}/{queue.name or '>'}"
    elif request.about is ConsensusRequestKind.COMMAND:
        command = decode_command(request.body)
        if isinstance(command, SessionCommand):  # the other commands manage sessions
            yield from _operation_actions(command.operation)


def _operation_actions(operation: Operation) -> Iterator[tuple[str, str]]:
    match operation:
        case Txn():
            for condition in operation.when:
                key = condition.key
                yield ("write", written_key(key)) if is_sequence_mark(key) else ("read", key)
            expiries = {EXPIRY_PREFIX + it.key for it in operation.when}
            for each in (*operation.then, *operation.otherwise):
                match each:
                    case Get() if each.key in expiries and not each.prefix:
                        pass  # the condition already requires permission to read the key that expires
                    case Get() | Delete():
                        yield "read" if isinstance(each, Get) else "write", _keys(each.key, each.prefix)
                    case Put() | Add():
                        yield "write", written_key(each.key)
            for guard in operation.guards:
                yield "hold", f"{guard.kind.value}/{guard.name}"
        case SkipRevisions() | RefillQueue():
            yield "admin", "backup.restore"
        case PushItem():
            yield "hold", f"queue/{operation.name}"
        case ResizeSemaphore():
            yield "hold", f"semaphore/{operation.name}"
        case AddClaim() | RemoveClaim() | SetClaimValue():
            yield "hold", f"{operation.kind.value}/{operation.name}"


def _keys(key: str, prefix: bool) -> str:
    return prefix_pattern(key) if prefix else key
