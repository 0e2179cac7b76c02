"""The version gate: which members a node admits, and from which confirmed version it writes each format. Pure.

A cluster upgrades under traffic from the last release. Until the operator confirms the upgrade, a node writes only what
that release reads, so the way back stays open. Each node stores and gossips the confirmed version, which never falls.
A release raises `OLDEST_VERSION`, and deletes the rows of `_SINCE` up to it, with their older forms.
"""

import functools
from collections.abc import Collection, Iterable
from typing import Final, Literal, TypeAlias

from fdn import __version__
from fdn.runtime.membership.view import Member
from fdn.transports.wire.handshake import HANDOVER

__all__ = (
    "OLDEST_VERSION",
    "Format",
    "adopted_version",
    "announced_version",
    "has_format",
    "is_older",
    "obstacle_to_confirming",
    "older_member",
    "oldest_running",
    "version_key",
    "version_refusal",
)

OLDEST_VERSION: Final = "0.6.0"  # the last release

Format: TypeAlias = Literal[
    "client_instances",
    "data_on_disks",
    "group_runs",
    "ids_of_tokens",
    "key_rules",
    "link_positions",
    "redacted_errors",
    "task_rules",
    "type_notes",
]
_SINCE: Final[dict[Format, str]] = {
    "client_instances": "0.7.0",  # members know the clients that serve, subscribe and send
    "data_on_disks": "0.7.0",  # no member holds stored data in memory
    "group_runs": "0.7.0",  # a run of events between members may name a queue group
    "ids_of_tokens": "0.7.0",  # a gateway derives a request's id from its token and its key
    "key_rules": "0.7.0",  # the log can keep the lifetime of a key, and a forwarded change of a CRDT expires
    "link_positions": "0.7.0",  # a gateway reads stored events from their stream, so publishers send it none
    "redacted_errors": "0.7.0",  # a leader of tasks redacts the errors that it describes
    "task_rules": "0.7.0",  # histories hold cancellations and timers, and a submission takes effect whole
    "type_notes": "0.7.0",  # a value carries a note on its types
}
_LIVING: Final = ("alive", "suspect")


@functools.lru_cache(maxsize=64)
def version_key(version: str) -> tuple[int, ...]:
    """Return a key that sorts versions. An empty version sorts first."""
    # A part that is not a number of at most 8 digits is ignored.
    return tuple(int(number) for number in version.split(".") if number.isdecimal() and len(number) < 9)


def is_older(version: str, other: str) -> bool:
    """Return whether `version` precedes `other`. An empty version precedes every release."""
    return version_key(version) < version_key(other)


@functools.lru_cache(maxsize=64)
def has_format(version: str, name: Format) -> bool:
    """Return whether a version reads and writes a format."""
    return not is_older(version, _SINCE[name])


def announced_version(release: str, features: Collection[str]) -> str:
    """Return the version of a node from its HELLO or WELCOME; empty if it precedes `OLDEST_VERSION`."""
    return release or (OLDEST_VERSION if HANDOVER in features else "")


def version_refusal(name: str, version: str, confirmed: str) -> str:
    """Return why a node of `version` cannot be a member of a cluster that has confirmed `confirmed`, or ""."""
    if is_older(version, OLDEST_VERSION):
        return (
            f"node {name!r} runs an fdn older than {OLDEST_VERSION}, which cannot share a cluster with fdn "
            f"{__version__}; upgrade every node to {OLDEST_VERSION} first, or stop all nodes and upgrade them together"
        )
    if is_older(version, confirmed):
        return (
            f"node {name!r} runs fdn {version}, and the cluster has confirmed the upgrade to {confirmed}; "
            f"install fdn {confirmed} on that node"
        )
    return ""


def older_member(members: Iterable[Member]) -> str:
    """Return the refusal of a living member that precedes `OLDEST_VERSION`, or "". The last release admits those."""
    known = (it for it in members if it.version and it.status in _LIVING)
    return next(filter(None, (version_refusal(it.name, it.version, "") for it in known)), "")


def oldest_running(members: Iterable[Member]) -> str:
    """Return the oldest version of this node and the living members whose records have arrived."""
    return min((__version__, *(it.version for it in members if it.version and it.status in _LIVING)), key=version_key)


def adopted_version(confirmed: str, reported: Iterable[str], members: Iterable[Member]) -> str:
    """Return this node's new confirmed version: the highest that it knows, up to its own version.

    A cluster of the last release may have confirmed only an earlier one. That mark rises when no older member lives.
    """
    highest = min(max((confirmed, *reported), key=version_key), __version__, key=version_key)
    if highest and is_older(highest, OLDEST_VERSION):
        has_older = any(it.status in _LIVING and not it.me and is_older(it.version, OLDEST_VERSION) for it in members)
        return highest if has_older else OLDEST_VERSION
    return highest


def obstacle_to_confirming(members: Iterable[Member], *, force: bool) -> str:
    """Return why this version cannot be confirmed, or "". `force` ignores members whose version is unknown."""
    members = list(members)
    living = {it.name: it.version for it in members if it.status in _LIVING}
    if older := sorted(f"{name} runs {it}" for name, it in living.items() if it and is_older(it, __version__)):
        return ", ".join(older)
    unknown = sorted({it.name for it in members if not living.get(it.name) and it.status != "left"})
    return f"the version of {', '.join(unknown)} is unknown" if unknown and not force else ""
