"""Finds the dead members whose votes have gone to other members, so that their replicas can follow. Pure."""

from collections.abc import Collection

from fdn.runtime.membership.view import View

__all__ = ("ReplacedVoters",)


class ReplacedVoters:
    """Follows the voters that the leader of consensus gossips."""

    def __init__(self) -> None:
        self._voters: frozenset[str] = frozenset()
        self._last_seen_among: dict[str, frozenset[str]] = {}  # by voter, all voters when it was last seen alive

    def among(self, unfit: Collection[str], view: View) -> set[str]:
        """Take in a view, and return the ids in `unfit` whose nodes are dead and have been replaced as voters."""
        alive = {node: it.raft_status for node, it in view.members.items() if it.status == "alive"}
        if leaders := [it for it in alive.values() if it is not None and it.role == "leader"]:
            self._voters = frozenset(max(leaders, key=lambda it: it.term).voters)
        absent = {node: it for node, it in self._last_seen_among.items() if node in unfit and node not in alive}
        self._last_seen_among = absent | {node: self._voters for node in self._voters if node in alive}
        dead = (node for node in absent if node not in view.members or view.members[node].status == "dead")
        return {node for node in dead if node not in self._voters and self._voters - absent[node]}
