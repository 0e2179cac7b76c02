"""The mark of a call or cast whose arguments do not fit its handler, so that another instance may take it.

The binder marks its `BadRequest` with the refused target. A call gets that error as its reply. A cast has no reply, so
it is *returned*: a REPLY with the id 0 carries it back. Wire format: spec 0001, section 4.3.
"""

from collections.abc import Mapping
from typing import Any, Final

from fdn.errors import UNFIT, BadRequest

__all__ = (
    *("NO_INSTANCE", "REASON", "REFUSED_BY"),
    *("is_own_refusal", "is_unfit", "mark_unfit", "refusers_of", "returned_meta"),
)

# The meta keys, as plain numbers, because a client imports no enum of the node.
REFUSED_BY: Final = 34
REASON: Final = 35
NO_INSTANCE: Final = "no instance that may take the message"  # begins the reason if the chosen instance has gone
_REFUSERS_MAX: Final = 1024
_REASON_CHARACTERS_MAX: Final = 400


def mark_unfit(error: BadRequest, target: str) -> BadRequest:
    """Mark an error as the refusal of a message before the handler of `target` has begun, and return it."""
    error.facts[UNFIT] = target
    return error


def is_unfit(error: BaseException, target: str) -> bool:
    """Return whether an instance of `target` has refused a call's arguments, and has not run its handler."""
    return isinstance(error, BadRequest) and error.facts.get(UNFIT) == target.partition("@")[0]


def is_own_refusal(error: BaseException, target: str) -> bool:
    """Do `is_unfit` at the instance. An error with a node belongs to a call that the handler has made."""
    return isinstance(error, BadRequest) and not getattr(error, "node", True) and is_unfit(error, target)


def refusers_of(meta: Mapping[int, Any] | None) -> tuple[str, ...]:
    """Return the ids of the nodes and clients that have refused a message. An invalid list counts as empty."""
    ids = meta.get(REFUSED_BY) if meta else None
    is_valid = isinstance(ids, list | tuple) and len(ids) <= _REFUSERS_MAX and all(type(it) is str for it in ids)
    return tuple(ids or ()) if is_valid else ()


def returned_meta(meta: Mapping[int, Any] | None, error: BaseException) -> dict[int, Any]:
    """Return the meta of the REPLY that returns a cast."""
    return {**(meta or {}), REASON: str(error)[:_REASON_CHARACTERS_MAX]}
