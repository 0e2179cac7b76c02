"""Consensus as a part of a node: the key-value store, sessions, claims, and the Raft group under them.

A *part* is a feature that the node's kernel loads, and whose hooks `Part` describes. A *claim* is a place in the wait
queue of a lock, semaphore, election, barrier or job queue.
"""

import random
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from fdn.coordination.key_value.kv_validation import refuse_unused_fields
from fdn.coordination.raft_group.member import ConsensusMember
from fdn.coordination.raft_group.vote_hand_over import hand_over_vote, safety_of_stop
from fdn.keys.sealed_secrets import check_transaction, mask_config_entries
from fdn.parts import PartOf
from fdn.runtime.membership.view import View
from fdn.runtime.parts.hand_over import PendingMove, StopSafety
from fdn.runtime.parts.part import Part
from fdn.warnings.problems import Problem

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.coordination.locks.claim_problems import ClaimMonitor

__all__ = ("ConsensusPart",)


class ConsensusPart(Part):
    """Runs this node's `ConsensusMember` on the control plane."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        rng = random.Random(kernel.rng.getrandbits(64))
        self._member = ConsensusMember(
            kernel.consensus,
            kernel.host.loop,
            rng,
            kernel.boottime,
            kernel.parts.preload,
            kernel.wall,
            lambda: kernel.clock.is_confirmed,
        )
        # Exists only while this node is the leader and has wait queues.
        self._claims: ClaimMonitor | None = None

    async def start(self) -> None:
        await self._member.start()
        self.kernel.consensus.started_member = self._member

    async def hand_over(self) -> Sequence[PendingMove]:
        return await hand_over_vote(self._member, self.kernel.consensus)

    def is_safe_to_stop(self) -> StopSafety:
        return safety_of_stop(self._member.me, self._member.voters_after_stop(), self.kernel.consensus.members)

    async def leave(self) -> None:
        await self._member.leave()

    async def close(self) -> None:
        await self._member.close()

    def idle_s(self) -> float:
        return super().idle_s() if self._member.sweeper is None else self._member.sweeper.idle_s()

    def skip(self, seconds: float) -> None:
        if self._member.sweeper is not None:
            self._member.sweeper.skip(seconds)

    def problems(self) -> Iterable[Problem]:
        consensus = self.kernel.consensus  # with permissions, a reader of problems may not be allowed to list keys
        losses = self._member.incidents.problems(consensus.identity.name, shows_keys=consensus.restrict is None)
        return [*losses, *self._capacity_problems(), *self._claim_problems()]

    def _capacity_problems(self) -> Iterable[Problem]:
        group = self._member.group
        if group is None or group.known_leader != self._member.me:
            return ()
        from fdn.coordination.raft_group.capacity import capacity_problems  # here, because only a leader needs it

        return capacity_problems(group.machine)

    def _claim_problems(self) -> Iterable[Problem]:
        group, kernel = self._member.group, self.kernel
        if group is None or group.status().leader != self._member.me or not len(group.machine.wait_queues):
            self._claims = None
            return ()
        # here, because only a leader with claims needs it
        from fdn.coordination.locks.claim_problems import ClaimMonitor

        self._claims = self._claims or ClaimMonitor(kernel.settings.consensus.hold_warn_s, kernel.started_at)
        return self._claims.problems(group.machine, group.ages, kernel.host.loop.time())

    def on_view(self, view: View) -> None:
        self._member.on_view()

    async def handle_request(self, name: str, payload: Any) -> Any:
        if name == "fdn.kv.txn":
            check_transaction(payload)
            refuse_unused_fields(payload)
        reply = await self._member.handle_request(name, payload)
        if name.startswith("fdn.kv."):
            mask_config_entries(reply)
        return reply

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> None:
        self._member.on_message(sender, protocol, body)

    def on_lost(self, node: str, detail: str) -> None:
        self._member.on_lost(node, detail)
