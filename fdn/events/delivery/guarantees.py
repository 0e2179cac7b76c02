"""The delivery classes that a sender can request, and their options."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Literal, TypeAlias, get_args

import msgspec

from fdn.errors import BadRequest
from fdn.events.delivery.wire_format import MessageId
from fdn.runtime.data.send_options import SendOptions

__all__ = ("ClientMessage", "DeliveryClass", "DeliveryGuarantees", "delivery_guarantees")

DeliveryClass: TypeAlias = Literal["at_most_once", "at_least_once", "effectively_once"]

_CLASSES: Final = get_args(DeliveryClass)
_LABEL_CHARACTERS_MAX: Final = 256


# made for each message: a frozen dataclass costs five times as much
class DeliveryGuarantees(msgspec.Struct, frozen=True):
    """The delivery guarantees and options that the sender of one message has requested.

    Attributes:
        identified: Whether the message gets a `MessageId`, so that receivers drop duplicates within their dedup window.
        key: The ordering key: the message is delivered after earlier messages with this key. Empty for none.
        label: The causal label: the message is delivered after its predecessors with this label. Empty for none.
        confirm: Whether the sender waits until every receiver has acknowledged the message.
        refuse: Whether a full buffer raises `Overloaded` instead of making the sender wait.
        priority: The send priority, as in `SendOptions`.
        id: The id by which a durable stream deduplicates the event. An empty id only demands a stream.
        crossing: For an event from another cluster, the result of `SendOptions.crossing`.
    """

    identified: bool = False
    key: str | bytes = ""
    label: str = ""
    confirm: bool = False
    refuse: bool = False
    priority: int = 0
    id: str | None = None
    crossing: Mapping[int, Any] | None = None


class ClientMessage(msgspec.Struct):
    """What a message has in addition if a node sends it for a client.

    Attributes:
        identity: The id that the client has given it, or None.
        is_repeated: Whether a former node has taken it, and so has passed it to its durable stream.
        confirm: Set by the submission, in place of its own wait for the confirmation.
    """

    identity: MessageId | None
    is_repeated: bool = False
    confirm: Callable[[], Awaitable[None]] | None = None


def delivery_guarantees(
    delivery: str | None, causal: str | None, confirm: bool, options: SendOptions
) -> DeliveryGuarantees | None:
    """Return the guarantees that the arguments of `publish` or `cast` request, or None for at-most-once.

    Raises:
        BadRequest: An argument is invalid, or the arguments contradict each other.
    """
    if delivery is not None and delivery not in _CLASSES:
        raise BadRequest(f"delivery={delivery!r}", hint=f"expected {', '.join(_CLASSES)}")
    if delivery == "at_most_once":
        if causal is not None or confirm:
            requested = "confirm=True" if confirm else f"causal={causal!r}"
            raise BadRequest(f"{requested} with delivery='at_most_once'", hint="ask for 'at_least_once'")
        return None
    if options.latest:
        raise BadRequest(
            f"latest={options.latest!r} cannot be combined with acknowledged delivery",
            hint="omit latest=: a superseded message never arrives",
        )
    if causal is not None and not 0 < len(causal) <= _LABEL_CHARACTERS_MAX:
        raise BadRequest(
            f"causal={causal[:300]!r}", hint=f"expected a label of 1 to {_LABEL_CHARACTERS_MAX} characters"
        )
    is_once = delivery == "effectively_once"
    return DeliveryGuarantees(
        is_once, options.key or "", causal or "", confirm, options.refuse, options.priority, options.id
    )
