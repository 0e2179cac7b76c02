"""Converts the outcome of a Raft request into the error for its caller."""

from typing import TYPE_CHECKING

from fdn.errors import BadRequest, Conflict, Error, NoQuorum, NotLeader, Overloaded, Unreachable

if TYPE_CHECKING:
    from fdn.consensus.raft.interface import RequestResult

__all__ = ("error_of", "member_stopped_error", "stopped_in_flight_error", "stopping_error", "unknown_outcome_error")


def stopping_error() -> Error:
    """Return the error for a request that reaches this node during its stop."""
    return Unreachable("this node stops, and its part in consensus has ended", hint="ask another node")


def member_stopped_error() -> Error:
    """Return the error for a request to a node whose Raft member has stopped for good."""
    return Error("this node's part in consensus has ended", hint="see the node's log, then restart the node")


def stopped_in_flight_error() -> Error:
    """Return the error for a request that was in flight when this node stopped."""
    return Error("this node stopped while a request to consensus was under way", maybe_carried_out=True, stopping=True)


def unknown_outcome_error(why: str) -> Error:
    """Return the error for a request whose outcome is unknown."""
    return Error(
        f"{why} while a request to consensus was under way",
        hint="it may yet be carried out; ask again within the same session",
        maybe_carried_out=True,
    )


def error_of(result: "RequestResult") -> Error:
    """Return the error for a result whose outcome is not `DONE`."""
    from fdn.consensus.raft.interface import Refusal, RequestOutcome

    detail = f": {result.detail}" if result.detail else ""
    if result.outcome is RequestOutcome.UNKNOWN:
        return unknown_outcome_error(f"leadership ended{detail}")
    match result.refusal:
        case Refusal.NOT_LEADER:
            where = f"node {result.leader} does" if result.leader else "and no leader is known"
            return NotLeader(f"this node does not lead, {where}", hint="ask the leader", leader=result.leader or "")
        case Refusal.OVERLOADED:
            return Overloaded(f"consensus has too many requests under way{detail}", hint="ask again in a moment")
        case Refusal.NO_ANSWER | Refusal.TIMED_OUT | Refusal.NOT_CAUGHT_UP:
            return NoQuorum(f"consensus: {result.refusal.value}{detail}", hint="are the voters running, and reachable?")
        case Refusal.TRANSFERRING:  # the requester retries after this error
            return NotLeader(f"consensus: {result.refusal.value}{detail}", hint="ask the next leader", leader="")
        case Refusal.CHANGE_UNDER_WAY | Refusal.SUPERSEDED:
            return Conflict(f"consensus: {result.refusal.value}{detail}", hint="ask again when that is done")
        case Refusal.TOO_LARGE:
            return BadRequest(
                "the write is too large: a value may have 1 MiB, and a whole transaction 2 MiB",
                hint="split it, or keep large data in a blob",
                detail=result.detail,
            )
        case Refusal.STOPPED:
            return member_stopped_error()
    reason = "refused" if result.refusal is None else result.refusal.value
    return BadRequest(f"consensus: {reason}{detail}", hint="the voters are unchanged")
