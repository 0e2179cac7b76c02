"""The rules for confirming an upgrade. Pure.

Until an upgrade is confirmed, a node writes only formats that the former version reads, so a rollback is possible. Each
node stores and gossips the newest confirmed version that it knows. That value never falls.
"""

from collections.abc import Iterable

from fdn import __version__
from fdn.runtime.membership.view import FIRST_VERSION, Member, version_key

__all__ = ("adopted_version", "bootstrap_version", "obstacle_to_confirming", "version_key")


def adopted_version(confirmed: str, members: Iterable[Member]) -> str:
    """Return this node's new confirmed version: the highest among it and trusted `members`, up to its own version."""
    reported = {
        FIRST_VERSION if it.is_outdated else it.raft_status.confirmed for it in members if it.raft_status is not None
    }
    return min(max((confirmed, *reported), key=version_key), __version__, key=version_key)


def bootstrap_version(members: Iterable[Member]) -> str:
    """Return the version that a new cluster confirms: the oldest that one of its reachable members runs."""
    return min((__version__, *(it.version for it in members if it.version and it.reachable)), key=version_key)


def obstacle_to_confirming(members: Iterable[Member], *, force: bool) -> str:
    """Return why this version cannot be confirmed, or "". `force` ignores members whose version is unknown."""
    members = list(members)
    living = {it.name: it.version for it in members if it.status in ("alive", "suspect")}
    if older := sorted(
        f"{name} runs {it}" for name, it in living.items() if it and version_key(it) < version_key(__version__)
    ):
        return ", ".join(older)
    unknown = sorted({it.name for it in members if not living.get(it.name) and it.status != "left"})
    return f"the version of {', '.join(unknown)} is unknown" if unknown and not force else ""
