"""The warnings about calls and events."""

from typing import Final

from fdn.warnings.kinds import WarningKind

__all__ = (
    "BLOCK_LOSES_CONTEXT",
    "BUFFER_IN_USE",
    "DELIVERY_ENDS_EARLY",
    "MATCH_DECIMAL_ORDER",
    "MATCH_IGNORES_LABEL",
    "MATCH_IGNORES_TAG",
    "MESSAGE_OPTION_IGNORED",
    "MQTT_WILDCARD",
)

MESSAGE_OPTION_IGNORED: Final = WarningKind(
    id="message_option_ignored",
    harm="An option has no effect: `retry` beside `items`, or `payload` beside a node's handler.",
    remedy="omit the option",
    is_refused=True,
)
MATCH_DECIMAL_ORDER: Final = WarningKind(
    id="match_decimal_order",
    harm="A match compares a label with a decimal below 1. It uses version order, in which 0.25 is greater than 0.3.",
    remedy="give both numbers equally many decimals, such as 0.25 and 0.30, or write a version as 0.3.0",
)
MATCH_IGNORES_LABEL: Final = WarningKind(
    id="match_ignores_label",
    harm="A service's label has the name of a built-in field, such as `status` or `version`. "
    "A match on that name tests the field, and ignores the label.",
    remedy="rename the label, or pass a version as version=",
)
MATCH_IGNORES_TAG: Final = WarningKind(
    id="match_ignores_tag",
    harm="The match of a call or a query compares a name that is a node's tag, and no instance's label. "
    "The match ignores the tag, so `zone!=us` selects a node with the tag `zone=us`.",
    remedy="pass the tag in the service's labels=",
)
DELIVERY_ENDS_EARLY: Final = WarningKind(
    id="delivery_ends_early",
    harm="A node passes an at-least-once message on to a receiver that cannot report its handling. "
    "The message counts as handled, and is lost if that receiver fails.",
    remedy="use a call, a task or a durable subscription, or send the message without delivery=",
)
BUFFER_IN_USE: Final = WarningKind(
    id="buffer_in_use",
    harm="`node.flush` reaches its timeout while a socket still reads memory that `copy=False` has lent. "
    "A change of that memory would change the message.",
    remedy="pass a longer timeout to flush, or omit copy=False",
)
BLOCK_LOSES_CONTEXT: Final = WarningKind(
    id="block_loses_context",
    harm="A block of `fdn.headers`, `fdn.deadline` or `fdn.trace` encloses a `yield`, and each step runs in its own "
    "copy of the context. FastAPI runs a plain `def` dependency in that way, so the block misses the endpoint. "
    "An async generator loses its block if each read is a task, or if it is read in turn with another such generator.",
    remedy="open the block around the sending code, without a `yield` inside, or write a dependency as `async def`",
)
MQTT_WILDCARD: Final = WarningKind(
    id="mqtt_wildcard",
    harm="A pattern has `+` or `#` where MQTT has a wildcard. In fdn, both characters match only themselves.",
    remedy="join the tokens by dots, and write * for one token, or > for the rest",
)
