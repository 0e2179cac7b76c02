"""Coroutine wrappers for the callback API of `Requester`, for code on the control plane's loop."""

import asyncio
import functools
from typing import Any

import msgspec

from fdn.background import settle
from fdn.consensus.machine import Failure, Operation, encode_command
from fdn.coordination.requests.messages import Answer, QuestionKind
from fdn.coordination.requests.requester import Requester, error_of

__all__ = ("answer_to", "carry_out")

_encode = msgspec.msgpack.Encoder().encode


async def answer_to(
    requester: Requester, about: QuestionKind, question: Any, timeout_s: float, max_age_s: float = 0.0
) -> Answer:
    """Send a request or a complete command, and return its reply. A refusal by the state machine is raised."""
    body = encode_command(question) if about is QuestionKind.COMMAND else _encode(question)
    answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
    requester.ask(about, body, timeout_s, functools.partial(settle, answered), max_age_s)
    answer = await answered
    if isinstance(answer.result, Failure):
        raise error_of(answer.result)
    return answer


async def carry_out(requester: Requester, operation: Operation, timeout_s: float) -> Answer:
    """Execute an operation at most once, in the node's session, and return its reply."""
    answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
    requester.do(operation, timeout_s, functools.partial(settle, answered))
    return await answered
