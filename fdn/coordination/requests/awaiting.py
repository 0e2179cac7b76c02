"""Coroutine wrappers for the callback API of `Requester`, for code on the control plane's loop."""

import asyncio
import functools
from typing import Any

import msgspec

from fdn.consensus.machine import Failure, Operation, encode_command
from fdn.coordination.requests.messages import ConsensusReply, ConsensusRequestKind
from fdn.coordination.requests.requester import Requester, error_of
from fdn.scopes.background import settle

__all__ = ("execute_operation", "send_request")

_encode = msgspec.msgpack.Encoder().encode


async def send_request(
    requester: Requester, kind: ConsensusRequestKind, request: Any, timeout_s: float, max_age_s: float = 0.0
) -> ConsensusReply:
    """Send a request or a complete command, and return its reply. A refusal by the state machine is raised."""
    body = encode_command(request) if kind is ConsensusRequestKind.COMMAND else _encode(request)
    future: asyncio.Future[ConsensusReply] = asyncio.get_running_loop().create_future()
    requester.send_request(kind, body, timeout_s, functools.partial(settle, future), max_age_s)
    reply = await future
    if isinstance(reply.result, Failure):
        raise error_of(reply.result)
    return reply


async def execute_operation(requester: Requester, operation: Operation, timeout_s: float) -> ConsensusReply:
    """Execute an operation at most once, in the node's session, and return its reply."""
    future: asyncio.Future[ConsensusReply] = asyncio.get_running_loop().create_future()
    requester.execute(operation, timeout_s, functools.partial(settle, future))
    return await future
