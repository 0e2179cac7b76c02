"""The protocol by which a partition's leader returns a warning to the requester, as a rejection of the request.

Only the leader can detect some mistakes, such as an option that has no effect. But the warning belongs in the log of
the requester, whose author can fix the mistake.

So a request lists in `accepts` the ids of the warnings that its sender accepts. For any other warning, the leader
changes nothing, and rejects the request with a `Conflict`. Under `strict` the sender then raises. Otherwise it logs the
warning, and retries with that id added. No reply needs a new format, and only a request with a warning takes a second
round trip.

`accepts` is None if the sender cannot handle such a rejection. The next hop then logs the warning instead: a node does
so for HTTP and for clients that omit the field, and the leader for outboxes.
"""

from typing import Final

from fdn.errors import Conflict
from fdn.services.tasks.records import UPDATE
from fdn.warnings import WarningKind
from fdn.warnings.kinds import kinds_of
from fdn.warnings.log import WarningLog

__all__ = ("KINDS", "accept_warning", "reused_id", "warning_kind_of", "warning_rejection")

KINDS: Final = {kind.id: kind for kind in kinds_of("work")}


def warning_rejection(kind: WarningKind, place: str, detail: str) -> Conflict:
    """Return the error with which a leader rejects a request until its sender accepts a warning."""
    return Conflict(detail, hint=kind.remedy, objection=kind.id, place=place)


def warning_kind_of(error: Conflict) -> WarningKind | None:
    """Return the kind of warning that a rejection carries, or None for any other conflict.

    A kind that only a later version knows is rebuilt from the error.
    """
    if (id := error.facts.get("objection")) is None:
        return None
    return KINDS.get(id) or WarningKind(id, "", error.hint)


def accept_warning(error: Conflict, accepts: list[str], warnings: WarningLog) -> None:
    """Log the warning that a rejection carries, and add its id to `accepts` for the retry.

    Raises:
        Conflict: The error carries no new warning, or `strict` refuses the request.
    """
    if (kind := warning_kind_of(error)) is None or kind.id in accepts:
        raise error
    warnings.warn_or_refuse(kind, error.facts["place"], error.message, Conflict)
    accepts.append(kind.id)


def reused_id(workflow: str, signal: str) -> tuple[str, str]:
    """Return the place and the detail of `signal_id_reused` for the stored name of a signal or an update."""
    if signal.startswith(UPDATE):
        place = f"update {signal.removeprefix(UPDATE)} of workflow {workflow}"
        return place, "the workflow ignores it, and gives the answer to another update with its id"
    return f"signal {signal} of workflow {workflow}", "the workflow ignores it, because another signal has used its id"
