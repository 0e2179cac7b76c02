"""How a caller learns that its stream has timed out in the callee's queue.

The caller sends a CANCEL with the body `"late"`, and waits briefly. The callee's node replies with an ERROR, which has
the fact `concurrency` if the handler has not begun.
"""

from typing import Final

from fdn.errors import DeadlineExceeded

__all__ = ("REASON_WAIT_S", "slot_error")

REASON_WAIT_S: Final = 0.25  # a stalled node, and a node of the last release, send no ERROR


def slot_error(reply: BaseException | None) -> DeadlineExceeded | None:
    """Return the reply to that CANCEL if it says that the stream has waited for a slot, or else None."""
    return reply if isinstance(reply, DeadlineExceeded) and "concurrency" in reply.facts else None
