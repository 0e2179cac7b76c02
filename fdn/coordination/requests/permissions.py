"""Checks a member's consensus request against the access rules of `fdn.keys.rules`, in a cluster with keys."""

from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from fdn.consensus.claims import Enter, Leave, Push, Resize, Tell
from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.machine import Add, Delete, Do, Get, Operation, Put, Txn, decode_command
from fdn.consensus.machine.commands import RefillQueue, SkipRevisions
from fdn.coordination.key_value.rows import EXPIRIES
from fdn.coordination.requests.messages import LineFor, Question, QuestionKind, WatchFor
from fdn.errors import Error
from fdn.keys.rules import beginning

__all__ = ("objection",)

_READS: Final = (QuestionKind.READ, QuestionKind.LEASE_READ, QuestionKind.LOCAL_READ)
_gets = msgspec.msgpack.Decoder(Get)
_watches = msgspec.msgpack.Decoder(WatchFor)
_lines = msgspec.msgpack.Decoder(LineFor)


def objection(question: Question, object_to: Callable[[str, str], Error | None]) -> Error | None:
    """Return the error that denies a request, or None. A malformed request is left to the responder.

    Args:
        question: The request of a member.
        object_to: Takes an action and its subject. Returns the error if the member lacks that permission.
    """
    try:
        acts = list(_acts(question))
    except (msgspec.MsgspecError, ValueError, RemoteProtocolError):
        return None
    return next((denied for act, what in acts if (denied := object_to(act, what))), None)


def _acts(question: Question) -> Iterator[tuple[str, str]]:
    """Yield the action and the subject of each permission that a request needs."""
    if question.about in _READS:
        wanted = _gets.decode(question.body)
        yield "read", _keys(wanted.key, wanted.prefix)
    elif question.about is QuestionKind.COPY:
        yield "read", _keys("", True)
    elif question.about is QuestionKind.WATCH:
        watched = _watches.decode(question.body)
        yield "read", _keys(watched.key, watched.prefix)
        if watched.instead is not None:
            yield from (("read", key) for key in (*watched.instead.keys, *map(beginning, watched.instead.prefixes)))
    elif question.about is QuestionKind.LINE:
        line = _lines.decode(question.body)
        yield "hold", f"{line.kind.value}/{line.name or '>'}"
    elif question.about is QuestionKind.COMMAND:
        command = decode_command(question.body)
        if isinstance(command, Do):  # the other commands manage sessions
            yield from _of_operation(command.operation)


def _of_operation(operation: Operation) -> Iterator[tuple[str, str]]:
    match operation:
        case Txn():
            for condition in operation.when:
                yield "read", condition.key
            expiries = {EXPIRIES + it.key for it in operation.when}
            for each in (*operation.then, *operation.otherwise):
                match each:
                    case Get() if each.key in expiries and not each.prefix:
                        pass  # the condition already requires permission to read the key that expires
                    case Get() | Delete():
                        yield "read" if isinstance(each, Get) else "write", _keys(each.key, each.prefix)
                    case Put() | Add():
                        yield "write", each.key.removeprefix(EXPIRIES)  # an expiry belongs to its key
            for guard in operation.guards:
                yield "hold", f"{guard.kind.value}/{guard.name}"
        case SkipRevisions() | RefillQueue():
            yield "admin", "backup.restore"
        case Push():
            yield "hold", f"queue/{operation.name}"
        case Resize():
            yield "hold", f"semaphore/{operation.name}"
        case Enter() | Leave() | Tell():
            yield "hold", f"{operation.kind.value}/{operation.name}"


def _keys(key: str, prefix: bool) -> str:
    return beginning(key) if prefix else key
