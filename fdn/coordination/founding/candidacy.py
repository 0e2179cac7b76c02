"""The election of one bootstrapper among the nodes with `expect=N`. Pure.

It works however many such nodes there are, and whichever of them each node sees.

The node with the lowest id becomes a candidate. Every other node backs one candidacy at a time, until the candidate
withdraws. Backing is a vote: the node stores it on disk, and gossips it in its membership record. A candidate
bootstraps the group when its backers, itself included, are

- at least N nodes, and a majority of the nodes with `expect=N` that it knows, and
- a majority of the addresses in `join` and from discovery. Half of them suffices if it includes the lowest address.

Nodes with the same settings have the same addresses, so any two such majorities have a backer in common.
`BootstrapRule` leaves out the unanswered addresses from discovery once it has waited long enough for them.

A candidacy is a string that begins with the candidate's node id and a slash.
"""

from collections.abc import Collection, Mapping
from typing import Final

from fdn.runtime.membership.view import Member
from fdn.transports.channel import Channel

__all__ = ("BootstrapElectorate",)

_LIVE_STATUSES: Final = ("alive", "suspect")


class BootstrapElectorate:
    """The nodes with `expect=N`, as one of them sees them now.

    Args:
        me: This node.
        members: The current view, by node id.
        seeds: The node that replied at each address of `join` and of discovery; None until discovery has a result.
    """

    def __init__(self, me: Member, members: Mapping[str, Member], seeds: Mapping[str, str] | None) -> None:
        assert me.raft_status is not None
        self._me = me
        self._count = me.raft_status.expect
        self._members = members
        self._live = {node: it for node, it in members.items() if it.status in _LIVE_STATUSES}
        statuses = {node: it.raft_status for node, it in self._live.items() if it.raft_status is not None}
        # The Raft status of each live member that has the same `expect` as this node, by node id.
        self._electors = {
            node: raft_status for node, raft_status in statuses.items() if raft_status.expect == self._count
        }
        self._without_status = [it.name for node, it in self._live.items() if node not in statuses]
        self._has_seeds = seeds is not None
        listeners = {it.endpoints.get(Channel.COORDINATION.value): node for node, it in self._live.items()}
        # By address: the live member that listens there, or else the node that replied there.
        self._seeds = {address: listeners.get(address, node) for address, node in (seeds or {}).items()}

    def voters(self) -> tuple[str, ...]:
        """Return the group's initial voters, sorted by id. The first is the node that may become a candidate."""
        return tuple(sorted(node for node, raft_status in self._electors.items() if not raft_status.witness))

    def has_enough_nodes(self) -> bool:
        """Return whether N nodes have met."""
        return len(self._electors) >= self._count

    def unanswered(self) -> set[str]:
        """Return the addresses at which no live member is known, except those whose node abstains."""
        return {it for it, node in self._seeds.items() if node not in self._live and not self._abstains(node)}

    def choose_candidacy(self, backs: str, new: str) -> str:
        """Return the candidacy that this node backs next, or "" for none.

        Args:
            backs: The candidacy that this node has backed so far.
            new: An unused candidacy, in case this node becomes a candidate.
        """
        candidate = _candidate_of(backs)
        # A vote for another node stands until that node has withdrawn.
        if candidate not in ("", self._me.node) and not self._has_ended(backs):
            return backs
        if self.voters()[:1] == (self._me.node,) and not self._shortfall(self._electors):
            return backs if candidate == self._me.node else new
        # The candidacies of the other nodes: a candidate is a node that backs itself.
        candidacies = (
            it.backs for node, it in self._electors.items() if _candidate_of(it.backs) == node != self._me.node
        )
        return min(candidacies, default="")

    def obstacle(self, backs: str) -> str:
        """Return why this node may not bootstrap the group now, or "" if it may."""
        candidate = _candidate_of(backs)
        if candidate not in ("", self._me.node, *self._live):
            # A node id is the node's name, a hyphen and a suffix.
            name = candidate.rpartition("-")[0] or candidate
            remedy = f"start {name}; if it is gone for good, stop all nodes and move every data_dir aside"
            return f"it may have begun on {name}, which cannot be reached; {remedy}"
        if shortfall := self._shortfall(self._electors):
            return shortfall
        backers = {node for node, it in self._electors.items() if it.backs == backs}
        if candidate != self._me.node or self._shortfall(backers | {candidate}):
            return f"it begins when {self._names(self._electors)} have chosen their founder"
        return ""

    def _shortfall(self, nodes: Collection[str]) -> str:
        """Return why `nodes` are too few to bootstrap the group, or "" if they suffice."""
        if len(nodes) < self._count or 2 * len(nodes) <= len(self._electors):
            return f"it begins when {self._count} nodes with expect={self._count} have met: {self._names(nodes)}"
        if self._without_status:
            return f"it begins when the records of {', '.join(sorted(self._without_status))} have arrived"
        if not self._has_seeds:
            return "it begins when discovery has answered"
        seeds = self._seeds
        absent = sorted(it for it, node in seeds.items() if node not in nodes and not self._abstains(node))
        # More than half of the addresses are absent, or exactly half including the lowest one.
        if absent and (2 * len(absent) > len(seeds) or (2 * len(absent) == len(seeds) and absent[0] == min(seeds))):
            return (
                f"it begins when most of the {len(seeds)} addresses from `join` and discovery have answered; "
                f"start the nodes at {', '.join(absent[:8])}, or remove those addresses"
            )
        return ""

    def _abstains(self, node: str) -> bool:
        """Return whether a seed can back no rival, because it has another `expect` or has left."""
        member = self._members.get(node)
        return member is not None and node not in self._electors and member.status != "dead"

    def _has_ended(self, candidacy: str) -> bool:
        """Return whether a candidate has certainly withdrawn. An unreachable candidate may have bootstrapped."""
        member = self._members.get(_candidate_of(candidacy))
        if member is not None and member.status in _LIVE_STATUSES:
            return member.raft_status is not None and member.raft_status.backs != candidacy
        name = _candidate_of(candidacy).rpartition("-")[0]
        is_replaced = any(it.name == name for it in self._live.values())  # it has restarted without its data
        return is_replaced or (member is not None and member.status == "left")

    def _names(self, nodes: Collection[str]) -> str:
        return ", ".join(sorted(self._live[node].name for node in nodes))


def _candidate_of(candidacy: str) -> str:
    return candidacy.partition("/")[0]
