"""The dead-letter rules of job queues: when and where an item is set aside. Nodes, clients and commands share them.

The taker moves the item with the ordinary operations `Push` and `Leave`, so members of every version apply the same
log. A taker that dies between the two operations leaves a duplicate, never a gap.
"""

from typing import Final

from fdn.errors import BadRequest, Error

__all__ = (
    "CHECK_S",
    "CONFIRMS_ITEMS",
    "TRIES",
    "describe_second_move",
    "describe_set_aside",
    "failed_queue",
    "valid_tries",
)


class _DefaultTries(int):
    """Tells the default from an explicit `tries=5`. Only items that fail under the default are retried later."""


TRIES: Final[int] = _DefaultTries(5)
CONFIRMS_ITEMS: Final = "fdn.confirms"  # the `party` of a client that answers an awaited item with `fdn.line.tell`
CHECK_S: Final = 5.0  # between two looks of a worker's node for a retry that is due


def failed_queue(name: str) -> str:
    """The name of the dead-letter queue of a queue."""
    return f"{name}.failed"


def valid_tries(tries: int) -> int:
    """Return `tries` if it is a possible limit.

    Raises:
        BadRequest: `tries` is negative, or is no integer.
    """
    if type(tries) not in (int, _DefaultTries) or tries < 0:
        raise BadRequest(f"tries={tries!r}", hint="expected a whole number; 0 means no limit")
    return tries


def describe_second_move(name: str, value: bytes) -> str:
    """The log line for a failed item that an earlier taker has held, and may have copied."""
    return f"queue {name!r}: a failed item of {len(value)} bytes may be doubled, because its last taker did not finish"


def describe_set_aside(
    name: str, value: bytes, reason: str, refusal: Error | None = None, is_retried: bool = False
) -> str:
    """The log line for an item that is set aside, or that the dead-letter queue has refused."""
    item = f"queue {name!r}: an item of {len(value)} bytes {reason}"
    if refusal is not None:
        skipped = "It is skipped while other items wait" if is_retried else "It is skipped"
        return f"{item}. {skipped}, because queue {failed_queue(name)!r} refuses it: {refusal.message}"
    if is_retried:
        return f"{item}. It is set aside in queue {failed_queue(name)!r}, and workers take it up again after a pause"
    return f"{item}. It is set aside in queue {failed_queue(name)!r}; `fdn queue retry {name}` puts it back"
