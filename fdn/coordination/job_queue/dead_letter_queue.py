"""The dead-letter rules of job queues, which nodes, clients and commands share.

An item that has used up its tries is dead-lettered ("set aside" in messages): it moves to the queue `NAME.failed`. The
consumer moves it with the ordinary operations `PushItem` and `RemoveClaim`, so members of every version apply the same
log. A consumer that dies between the two operations leaves a duplicate, and never loses the item.
If `NAME.failed` refuses the item, it stays in place. A worker in another language moves no items.
"""

from typing import Final

from fdn.errors import BadRequest, Error
from fdn.messages.retries_argument import DEFAULT_TRIES

__all__ = (
    "CONFIRMS_ITEMS",
    "RETRY_CHECK_S",
    "dead_letter_queue",
    "describe_dead_letter",
    "describe_possible_duplicate",
    "valid_tries",
)

CONFIRMS_ITEMS: Final = "fdn.confirms"  # the `party` of a client that confirms an awaited item with `fdn.line.tell`
RETRY_CHECK_S: Final = 5.0  # the interval at which a worker's node checks for a retry that is due


def dead_letter_queue(name: str) -> str:
    """Return the name of a queue's dead-letter queue."""
    return f"{name}.failed"


def valid_tries(tries: int) -> int:
    """Return `tries` if it is a valid limit.

    Raises:
        BadRequest: `tries` is negative, or is no integer.
    """
    if type(tries) not in (int, type(DEFAULT_TRIES)) or tries < 0:
        raise BadRequest(f"tries={tries!r}", hint="expected a whole number; 0 means no limit")
    return tries


def describe_possible_duplicate(name: str, value: bytes) -> str:
    """Return the log line for a failed item that an earlier consumer has held, and may have copied already."""
    return f"queue {name!r}: a failed item of {len(value)} bytes may be doubled, because its last taker did not finish"


def describe_dead_letter(
    name: str, value: bytes, reason: str, refusal: Error | None = None, is_retried: bool = False
) -> str:
    """Return the log line for an item that is dead-lettered, or that the dead-letter queue has refused."""
    item = f"queue {name!r}: an item of {len(value)} bytes {reason}"
    if refusal is not None:
        skipped = "It is skipped while other items wait" if is_retried else "It is skipped"
        return f"{item}. {skipped}, because queue {dead_letter_queue(name)!r} refuses it: {refusal.message}"
    if is_retried:
        return (
            f"{item}. It is set aside in queue {dead_letter_queue(name)!r}, and workers take it up again after a pause"
        )
    return f"{item}. It is set aside in queue {dead_letter_queue(name)!r}; `fdn queue retry {name}` puts it back"
