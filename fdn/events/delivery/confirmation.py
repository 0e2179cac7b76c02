"""A sender's wait for the ACKs of its own message, which `confirm=True` requests."""

import asyncio
from collections.abc import Sequence

from fdn.errors import DeadlineExceeded, Unreachable
from fdn.events.delivery.sender import Message, Sender

__all__ = ("unacked_error", "wait_confirmed")


async def wait_confirmed(sender: Sender, messages: Sequence[Message], ends_at: float) -> None:
    """Wait until the loop time `ends_at` for all copies of the messages, and raise unless all were acknowledged."""
    for message in messages:
        await _wait_settled(sender, message, ends_at)


async def _wait_settled(sender: Sender, message: Message, ends_at: float) -> None:
    """Wait until every copy of `message` is settled, and raise unless all were acknowledged."""
    if message.open:
        # `Redelivery` completes it when no copy is `open`, that is, when all are acknowledged or given up.
        message.waiter = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout_at(ends_at):
                await message.waiter
        except TimeoutError:
            if message.open:
                raise unacked_error(sender.unacked_by(message)) from None
    if not message.unconfirmed:
        return
    nodes = [node for node, _ in message.unconfirmed]
    if message.deadline_at and asyncio.get_running_loop().time() >= message.deadline_at:
        raise DeadlineExceeded(
            f"{message.to} was not acknowledged before its deadline by {', '.join(nodes)}",
            hint="delivery to these nodes has stopped; the other receivers have the message",
            nodes=nodes,
        )
    lost = ", ".join(f"{node or 'a group'} ({reason})" for node, reason in message.unconfirmed)
    raise Unreachable(
        f"{message.to} was not acknowledged by {len(nodes)} of {message.copies}: {lost}",
        hint="the other receivers have the message",
        maybe_carried_out=True,
        nodes=nodes,
    )


def unacked_error(by: dict[str, int]) -> DeadlineExceeded:
    """Return the error for late ACKs, given their numbers by node."""
    listing = ", ".join(f"{node} ({count})" for node, count in sorted(by.items()))
    return DeadlineExceeded(
        f"not acknowledged in time by {listing}",
        hint="the messages are still kept and retransmitted; allow more time, or see `fdn members` for a stalled node",
        nodes=sorted(by),
    )
