"""The warnings about calls and events."""

from typing import Final

from fdn.warnings.kinds import WarningKind

__all__ = ("BLOCK_LOSES_CONTEXT", "BUFFER_IN_USE", "DELIVERY_ENDS_EARLY", "MESSAGE_OPTION_IGNORED", "UNKNOWN_ARGUMENT")

UNKNOWN_ARGUMENT: Final = WarningKind(
    id="unknown_argument",
    harm="A call or cast has an argument for which its service has no parameter. The handler runs without it.",
    remedy="correct the caller's argument, or add the parameter before the callers use it",
    is_refused=True,
)
MESSAGE_OPTION_IGNORED: Final = WarningKind(
    id="message_option_ignored",
    harm="An option has no effect: `retry` or `policy` beside `items`, `payload` beside a node's handler, "
    "or `fdn.deadline` around a client's at-least-once event.",
    remedy="omit the option",
    is_refused=True,
)
DELIVERY_ENDS_EARLY: Final = WarningKind(
    id="delivery_ends_early",
    harm="A node passes an at-least-once message on to a receiver that cannot report its handling. "
    "The message counts as handled, and is lost if that receiver fails.",
    remedy="use a call, a task or a durable subscription, or send the message without delivery=",
)
BUFFER_IN_USE: Final = WarningKind(
    id="buffer_in_use",
    harm="`node.flush` reaches its timeout while a socket still reads from a sender's array or buffer. "
    "A change of that memory would change the message.",
    remedy="pass a longer timeout to flush, or send a read-only copy",
)
BLOCK_LOSES_CONTEXT: Final = WarningKind(
    id="block_loses_context",
    harm="A block of `fdn.headers`, `fdn.deadline` or `fdn.trace` encloses a `yield`, and each step runs in its own "
    "copy of the context. FastAPI runs a plain `def` dependency in that way, so the block misses the endpoint.",
    remedy="write the generator as `async def`, or open the block around the sending code",
)
