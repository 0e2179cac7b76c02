"""The problem texts for a member whose log is unusable, each with its remedy. `Standing.problems` gossips them."""

from typing import TYPE_CHECKING, Final

from fdn.runtime.membership.view import Member

if TYPE_CHECKING:
    from fdn.coordination.raft_group.raft_driver import RaftDriver

__all__ = (
    "OLD_LOG",
    "STORAGE",
    "corrupt_log_remedy",
    "forked_log_problem",
    "old_log_problem",
    "problem_of",
    "storage_failed",
    "storage_problem",
)

STORAGE: Final = "storage"  # the member takes no part in Raft; the autopilot replaces it
OLD_LOG: Final = "old_log"  # the member follows the leader and does not vote
_HANG_S: Final = 10.0
_NO_VOTER_REMEDY: Final = (
    "start the other voters; if none is left, stop all nodes and run `fdn raft recover` on their data"
)


def storage_problem(group: "RaftDriver") -> str:
    """Return the problem of a member whose disk hangs or whose Raft core has stopped; otherwise ""."""
    from fdn.consensus.raft.interface import Cause

    if not group.is_stopped:
        return f"the disk has finished no write for {_HANG_S:g} s; check it" if group.disk_silent_s >= _HANG_S else ""
    change = group.status().history[-1]
    if change.cause is Cause.STORAGE_FAILED:
        return storage_failed(change.detail)
    remedy = corrupt_log_remedy("data_dir/consensus")
    return f"the log of consensus is unusable: {change.cause.value}; stop the node and {remedy}"


def corrupt_log_remedy(folder: str) -> str:
    """Return the remedy for a log that is beyond repair."""
    return (
        f"move {folder} aside as a whole, and keep it until the node votes again: the node comes back as a new member "
        "and fetches the data from the other voters; restore a backup only if no other voter is left"
    )


def old_log_problem(evidence: str) -> str:
    """Return the problem of a member whose log was rolled back or cut short."""
    return (
        f"the log of consensus is older than it was ({evidence}), so the node does not vote until it has caught up; "
        f"{_NO_VOTER_REMEDY}"
    )


def forked_log_problem(names: str) -> str:
    """Return the problem of a member without a leader, while the logs do not decide which history continues."""
    return f"the log of consensus has another history than that of {names}, as after a restore; {_NO_VOTER_REMEDY}"


def storage_failed(detail: object) -> str:
    """Return the problem of a member that cannot write its log."""
    return f"the storage of consensus failed: {detail}; free or repair the disk, then restart the node"


def problem_of(member: Member | None, *kinds: str) -> str:
    """Return the first problem of these kinds that a member reports, or ""."""
    problems = {} if member is None or member.raft_status is None else member.raft_status.problems
    return next((problems[kind] for kind in kinds if kind in problems), "")
