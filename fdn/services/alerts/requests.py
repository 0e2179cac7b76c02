"""The requests of operators, answered by the node that evaluates: ls, history, ack, silence and test."""

import asyncio
import contextlib
from typing import Annotated, Any, Final

import msgspec

from fdn.durations import NO_LIMIT_S
from fdn.runtime.request_fields import read
from fdn.services.alerts.ledger import AlertSilence
from fdn.services.alerts.notifier import Notifier
from fdn.services.alerts.roles import NotifierRole

__all__ = ("answer_operator",)

_FIRST_ROUND_S: Final = 3.0
_Match = Annotated[str, msgspec.Meta(min_length=1, max_length=400)]


class _History(msgspec.Struct):
    match: _Match = "*"
    since: float = 0.0
    limit: Annotated[int, msgspec.Meta(ge=1)] = 100


class _Listing(msgspec.Struct):
    with_services: bool = False


class _Change(msgspec.Struct):
    match: _Match
    by: Annotated[str, msgspec.Meta(max_length=100)] = ""
    comment: Annotated[str, msgspec.Meta(max_length=300)] = ""
    close: bool = False
    for_s: Annotated[float, msgspec.Meta(ge=0, le=NO_LIMIT_S)] = 3600.0


async def answer_operator(notifier: Notifier, verb: str, payload: Any, node: str, now: float) -> dict[str, Any]:
    """Answer `fdn.alerts.VERB` on the node named `node`.

    Raises:
        BadRequest: The payload does not fit.
        NotFound: The alert or silence does not exist.
    """
    answer: dict[str, Any] = {"notifier": node if notifier.settings.may_notify else ""}
    if verb == "test":
        return answer | {"outputs": await notifier.delivery.test()}
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_FIRST_ROUND_S):
            await notifier.has_looked.wait()
    ledger = notifier.store.ledger
    if verb == "history":
        query = read(payload, _History)
        events = (
            each for each in ledger.history.values() if each.at >= query.since and each.alert.matches(query.match)
        )
        return answer | {"history": msgspec.to_builtins(sorted(events, key=lambda it: it.at)[-query.limit :])}
    alerts = ledger.listed()
    if verb == "ls" and read(payload, _Listing).with_services:
        answer["services"] = dict(ledger.services)
    elif verb != "ls":
        change, known = read(payload, _Change), set(ledger.history)
        by = change.by or "operator"
        if verb == "ack":
            alerts = ledger.acknowledge(change.match, by, change.comment, now, close=change.close)
        else:
            silence = AlertSilence(change.match, now + change.for_s, by, change.comment)
            ledger.silence(silence, now, notifier.settings.alerts_max)
            alerts = [each for each in alerts if each.matches(change.match)]
        await notifier.commit(known)
        answer["stored"] = not notifier.store.is_dirty
    return answer | {
        "alerts": [msgspec.to_builtins(each) | {"silenced": ledger.is_silenced(each, now)} for each in alerts],
        "silences": [msgspec.to_builtins(each) for each in ledger.silences.values() if each.until > now],
        "perhaps_twice": notifier.role is NotifierRole.ALONE,
        "outputs": dict(notifier.delivery.errors),
        "problems": dict(notifier.evaluator.problems),
        "evaluated_at": notifier.evaluated_at,
        "missing": notifier.evaluator.board.missing,
        "closed": [each.id for each in ledger.alerts.values() if each.state == "closed"],
    }
