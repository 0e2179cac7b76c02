"""The options that apply to a client's stream until its first item."""

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from fdn.client.client_operations import Steps
from fdn.client.pending import Pending
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.client.call_attempts import CallAttempts

__all__ = ("StreamStart",)


class StreamStart(NamedTuple):
    """The state of a stream until its first item.

    Attributes:
        open: Returns the operation that sends one attempt.
        timeout: The longest wait for the first item. None is the client's timeout.
        attempts: Decides on further attempts. None without `wait=` and `retry=`.
    """

    open: Callable[[], Steps[Pending]]
    timeout: Duration | None
    attempts: "CallAttempts | None" = None
