"""Carries a warning from a partition's leader, which sees the harm, to the requester, whose author can remove it.

A request lists the ids of the warnings that its sender `accepts`. For any other warning, the leader changes nothing,
and raises an objection. The sender then refuses under `strict`, or warns and repeats the request with that id.
So no answer needs a new form, and only a request with a warning takes a second round trip.

`accepts` is None if the sender cannot hear objections. The next hop then warns in its place: a node for HTTP and older
clients, and the leader for older nodes and outboxes.
"""

from typing import Final

from fdn.errors import Conflict
from fdn.services.tasks.records import UPDATE
from fdn.warnings import WarningKind
from fdn.warnings.kinds import kinds_of
from fdn.warnings.log import WarningLog

__all__ = ("KINDS", "accept", "objected", "objection", "reused_id")

KINDS: Final = {kind.id: kind for kind in kinds_of("work")}


def objection(kind: WarningKind, place: str, detail: str) -> Conflict:
    """Return the error that asks the sender to accept a warning."""
    return Conflict(detail, hint=kind.remedy, objection=kind.id, place=place)


def objected(error: Conflict) -> WarningKind | None:
    """Return the kind of an objection, also one that a later version has added, or None for another conflict."""
    if (id := error.facts.get("objection")) is None:
        return None
    return KINDS.get(id) or WarningKind(id, "", error.hint)


def accept(error: Conflict, accepts: list[str], warnings: WarningLog) -> None:
    """Warn of an objection, and add its id to `accepts`.

    Raises:
        Conflict: The error is no new objection, or `strict` refuses the request.
    """
    if (kind := objected(error)) is None or kind.id in accepts:
        raise error
    warnings.warn_or_refuse(kind, error.facts["place"], error.message, Conflict)
    accepts.append(kind.id)


def reused_id(workflow: str, signal: str) -> tuple[str, str]:
    """Return the place and the detail of `signal_id_reused` for the stored name of a signal or an update."""
    if signal.startswith(UPDATE):
        place = f"update {signal.removeprefix(UPDATE)} of workflow {workflow}"
        return place, "the workflow ignores it, and gives the answer to another update with its id"
    return f"signal {signal} of workflow {workflow}", "the workflow ignores it, because another signal has used its id"
