"""Quorum voting over models: one input goes to several models, and the first result that a quorum gives wins."""

import asyncio
import collections
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from fdn.errors import Conflict, Error
from fdn.messages.encoding import encode_inline, to_encodable
from fdn.scopes.background import as_future, cancel_all
from fdn.services.models.declaration import DeclaredVote
from fdn.values.unset_marks import without_marks

__all__ = ("fingerprint", "run_vote")

_encode_sorted: Final = msgspec.msgpack.Encoder(enc_hook=to_encodable, order="deterministic").encode


def fingerprint(value: Any) -> bytes:
    """Return an encoding that does not depend on the order of a value's sets and maps, as far as they can be sorted."""
    try:
        return _encode_sorted(value)
    except TypeError:  # such as a map whose keys are UUIDs
        return _encode_sorted(msgspec.msgpack.decode(encode_inline(value)))


async def run_vote(vote: DeclaredVote, call_model: Callable[[str], Awaitable[Any]]) -> dict[str, Any]:
    """Call all models at once. Return as soon as a quorum agrees, and cancel the other calls.

    Raises:
        Conflict: No result reached the quorum.
    """
    answers: dict[str, Any] = {}
    errors: dict[str, str] = {}
    votes = collections.Counter[bytes]()
    pending = {as_future(call_model(model)): model for model in vote.models}
    try:
        while pending:
            await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for call in [call for call in pending if call.done()]:
                model = pending.pop(call)
                try:
                    answers[model] = answer = call.result()
                except Error as error:
                    errors[model] = str(error)
                    continue
                ballot = without_marks(fingerprint(answer if vote.by is None else vote.by(answer)))
                votes[ballot] += 1
                if votes[ballot] >= vote.quorum:
                    return {"answer": answer, "votes": votes[ballot], "answers": answers, "errors": errors}
    finally:
        await cancel_all(*pending)
    outcomes = [f"{model} answered {answer!r:.80}" for model, answer in answers.items()]
    outcomes += [f"{model} failed: {error:.200}" for model, error in errors.items()]
    message = f"vote {vote.name}: no answer got {vote.quorum} of {len(vote.models)} votes ({'; '.join(outcomes)})"
    raise Conflict(message, hint="lower quorum=, or compare only a part of each answer with by=")
