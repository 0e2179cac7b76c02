"""The cluster's list of problems, as `fdn problems`, `fdn members` and `fdn doctor` read it."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.cli.connection import send_request
from fdn.warnings.problems import Problem, ProblemList

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("cluster_problems", "problems_of")

_WAIT_MAX_S: Final = 10.0


def cluster_problems(client: "Client", wait_s: float = _WAIT_MAX_S) -> ProblemList:
    """Fetch the cluster's problems from the connected node.

    Raises:
        Denied: The key lacks `admin alerts.problems`.
    """
    reply = send_request(client, "fdn.alerts.problems", {"wait_s": min(wait_s, 0.8 * client.timeout)})
    return msgspec.convert(reply, ProblemList)


def problems_of(member: Mapping[str, Any], found: Iterable[Problem] = ()) -> list[str]:
    """Return the problems of one member, given as a row of `fdn.node.members`. A member that left has none.

    Consensus problems come from the member's gossiped Raft status, not from `found`. They therefore also show when the
    list is unavailable, because the key lacks the permission.
    """
    if member["status"] == "left":
        return []
    gossiped = (member.get("standing") or {}).get("problems", {}) if member["status"] != "dead" else {}
    skipped_kinds = ("consensus",) if member["status"] == "alive" else ("consensus", "node_gone", "node_unwell")
    return [
        *gossiped.values(),
        *(it.sentence for it in found if it.node == member["name"] and it.kind not in skipped_kinds),
    ]
