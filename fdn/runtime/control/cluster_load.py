"""The load of this machine and of the cluster, as the control plane judges it.

Two states of load slow the plane's reactions, because reacting would add to the load (`docs/explanation/failures.md`).
In a *join storm*, many members have arrived at once. A *starved* machine has far more runnable threads than processors.
"""

import asyncio
from collections.abc import Callable, Mapping

from fdn.topologies.cluster_sizes import HUGE_MEMBERS, LARGE_MEMBERS
from fdn.topologies.identity import NodeId
from fdn.topologies.swim import MemberClaim, Swim

__all__ = ("ClusterLoad",)


class ClusterLoad:
    """Answers which reactions the present load allows. Before SWIM starts, there is no starvation and no join storm.

    Args:
        claims: SWIM's current claim about each other member.
        is_overloaded: Returns whether the machine has far more runnable threads than processors just now.

    Attributes:
        swim: The core that remembers starvation and arrivals. The plane sets it at its start.
    """

    def __init__(
        self, claims: Mapping[NodeId, MemberClaim], loop: asyncio.AbstractEventLoop, is_overloaded: Callable[[], bool]
    ) -> None:
        self.swim: Swim | None = None
        self._claims = claims
        self._loop = loop
        self._is_overloaded = is_overloaded
        self._was_overloaded = False

    def check(self) -> bool:
        """Sample the machine's load, and return whether it was overloaded at this check and at the previous one.

        A single sample may just catch timers that fire together.
        """
        was_overloaded, self._was_overloaded = self._was_overloaded, self._is_overloaded()
        return was_overloaded and self._was_overloaded

    def is_join_storm(self) -> bool:
        """Whether a join storm is in progress: many members have arrived recently, so all members are slow."""
        return self.swim is not None and self.swim.is_join_storm(self._loop.time())

    def is_starved(self) -> bool:
        """Whether this machine has lacked processors recently."""
        return self.swim is not None and self.swim.is_starved(self._loop.time())

    def is_huge(self) -> bool:
        """Whether the cluster has so many members that their requests at once could swamp one node."""
        return len(self._claims) > HUGE_MEMBERS

    def saves_work(self) -> bool:
        """Whether optional background work is reduced, on a starved machine or in a huge cluster's join storm."""
        return self.is_starved() or self._is_huge_join_storm()

    def is_starved_now(self) -> bool:
        """Whether the machine was still overloaded at the last check, or a huge cluster is in a join storm."""
        return (self._was_overloaded and self.is_starved()) or self._is_huge_join_storm()

    def is_huge_and_starved(self) -> bool:
        """Whether the cluster is huge, and this machine has lacked processors recently."""
        return self.is_huge() and self.is_starved()

    def is_seed_slow(self) -> bool:
        """Whether a seed may be slow to reply, because of a starved machine or a join storm."""
        return self.is_starved() or self.is_join_storm()

    def may_defer_beats(self) -> bool:
        """Whether heartbeats to an idle user loop may wait for another timer, which saves wake-ups."""
        return len(self._claims) >= LARGE_MEMBERS or self.is_seed_slow()

    def is_cluster_slow(self) -> bool:
        """Whether a peer's silence proves little: this node is joining, is starved, or sees a join storm."""
        return self.swim is not None and self.swim.is_cluster_slow(self._loop.time())

    def _is_huge_join_storm(self) -> bool:
        return self.is_huge() and self.is_join_storm()
