"""The problem texts for a member whose log is unusable, each with its remedy. `Standing.problems` gossips them."""

from typing import Final

from fdn.consensus.raft import Cause
from fdn.coordination.raft_group.group import Group
from fdn.runtime.membership.view import Member

__all__ = (
    "OLD_LOG",
    "STORAGE",
    "old_log",
    "other_history",
    "problem_of",
    "renewal_of",
    "storage_failed",
    "storage_problem",
)

STORAGE: Final = "storage"  # the member takes no part in Raft; the autopilot replaces it
OLD_LOG: Final = "old_log"  # the member follows the leader and does not vote
_HANG_S: Final = 10.0
_WAY_OUT: Final = "start the other voters; if none is left, stop all nodes and run `fdn raft recover` on their data"


def storage_problem(group: Group) -> str:
    """Return the problem of a member whose disk hangs or whose Raft core has stopped; otherwise ""."""
    if not group.is_stopped:
        return f"the disk has finished no write for {_HANG_S:g} s; check it" if group.disk_silent_s >= _HANG_S else ""
    change = group.status().history[-1]
    if change.cause is Cause.STORAGE_FAILED:
        return storage_failed(change.detail)
    return (
        f"the log of consensus is unusable: {change.cause.value}; stop the node and {renewal_of('data_dir/consensus')}"
    )


def renewal_of(folder: str) -> str:
    """Return the remedy for a log that is beyond repair."""
    return (
        f"move {folder} aside as a whole, and keep it until the node votes again: the node comes back as a new member "
        "and fetches the data from the other voters; restore a backup only if no other voter is left"
    )


def old_log(evidence: str) -> str:
    """Return the problem of a member whose log was rolled back or cut short."""
    return (
        f"the log of consensus is older than it was ({evidence}), so the node does not vote until it has caught up; "
        f"{_WAY_OUT}"
    )


def other_history(names: str) -> str:
    """Return the problem of a member without a leader, while the logs do not decide which history continues."""
    return f"the log of consensus has another history than that of {names}, as after a restore; {_WAY_OUT}"


def storage_failed(detail: object) -> str:
    """Return the problem of a member that cannot write its log."""
    return f"the storage of consensus failed: {detail}; free or repair the disk, then restart the node"


def problem_of(member: Member | None, *kinds: str) -> str:
    """Return the first problem of these kinds that a member reports, or ""."""
    problems = {} if member is None or member.standing is None else member.standing.problems
    return next((problems[kind] for kind in kinds if kind in problems), "")
