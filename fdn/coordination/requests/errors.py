"""Converts the outcome of a Raft request into the error for its caller."""

from fdn.consensus.raft import Refusal, RequestOutcome, RequestResult
from fdn.errors import BadRequest, Conflict, Error, NoQuorum, NotLeader, Overloaded, Unreachable

__all__ = ("closed", "ended", "error_of", "stopped_meanwhile", "unknown")


def closed() -> Error:
    """Return the error for a request that reaches this node during its stop."""
    return Unreachable("this node stops, and its part in consensus has ended", hint="ask another node")


def ended() -> Error:
    """Return the error for a request to a node whose Raft member has stopped for good."""
    return Error("this node's part in consensus has ended", hint="see the node's log, then restart the node")


def stopped_meanwhile() -> Error:
    """Return the error for a request that was in flight when this node stopped."""
    return Error("this node stopped while a request to consensus was under way", maybe_carried_out=True, stopping=True)


def unknown(why: str) -> Error:
    """Return the error for a request whose outcome is unknown."""
    return Error(
        f"{why} while a request to consensus was under way",
        hint="it may yet be carried out; ask again within the same session",
        maybe_carried_out=True,
    )


def error_of(answer: RequestResult) -> Error:
    """Return the error for a result whose outcome is not `DONE`."""
    detail = f": {answer.detail}" if answer.detail else ""
    if answer.outcome is RequestOutcome.UNKNOWN:
        return unknown(f"leadership ended{detail}")
    match answer.refusal:
        case Refusal.NOT_LEADER:
            where = f"node {answer.leader} does" if answer.leader else "and no leader is known"
            return NotLeader(f"this node does not lead, {where}", hint="ask the leader", leader=answer.leader or "")
        case Refusal.OVERLOADED:
            return Overloaded(f"consensus has too many requests under way{detail}", hint="ask again in a moment")
        case Refusal.NO_ANSWER | Refusal.TIMED_OUT | Refusal.NOT_CAUGHT_UP:
            return NoQuorum(f"consensus: {answer.refusal.value}{detail}", hint="are the voters running, and reachable?")
        case Refusal.TRANSFERRING:  # every release retries a request after this error
            return NotLeader(f"consensus: {answer.refusal.value}{detail}", hint="ask the next leader", leader="")
        case Refusal.CHANGE_UNDER_WAY | Refusal.SUPERSEDED:
            return Conflict(f"consensus: {answer.refusal.value}{detail}", hint="ask again when that is done")
        case Refusal.TOO_LARGE:
            return BadRequest(
                "the write is too large: a value may have 1 MiB, and a whole transaction 2 MiB",
                hint="split it, or keep large data in a blob",
                detail=answer.detail,
            )
        case Refusal.STOPPED:
            return ended()
    reason = "refused" if answer.refusal is None else answer.refusal.value
    return BadRequest(f"consensus: {reason}{detail}", hint="the voters are unchanged")
