"""The driver of the bootstrap rule: it supplies addresses, joiners and time, and tracks rivals.

To *bootstrap* is to create the cluster's Raft group. A *seed* is a node whose `join` names only itself. A *joiner* is a
process on this host whose `join` names this node. A *rival* is a node of another Raft group, which this node has met.
To *back* a candidacy is to vote for its node as the bootstrapper.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Final

from fdn.coordination.founding.joiners import joiners_of, mark_joiner
from fdn.coordination.founding.own_address import is_own_address
from fdn.coordination.founding.rule import BootstrapDecision, BootstrapRule, obstacle_to_bootstrap
from fdn.runtime.membership.identity import NodeIdentity
from fdn.runtime.membership.join_attempt import coordination_endpoint
from fdn.runtime.membership.view import Member
from fdn.scopes.background import cancel, start_task
from fdn.settings import Settings
from fdn.transports.channel import Channel
from fdn.transports.endpoint import Endpoint

__all__ = ("BootstrapDriver",)

_RIVALS_MAX: Final = 8
_RIVAL_TTL_S: Final = 30.0  # since the last refusal; a running rival redials every few seconds
_WRONG_VERSION_TTL_S: Final = 10.0  # since the last refusal
_TEXT_MAX: Final = 64  # characters of a rival's name or id
_Rival = tuple[str, str, int]  # a node's name, its cluster id, and the time of that cluster's restore


class BootstrapDriver:
    """One node's side of the bootstrap. It runs on the control plane's loop.

    Args:
        on_changed: Called when `may_bootstrap` or the backed candidacy has changed.
        report: Called with a problem's kind and its description, and with "" once that problem has ended.
        seeds: Returns the node that replied at each address of `join` and of discovery.
    """

    def __init__(
        self,
        settings: Settings,
        identity: NodeIdentity,
        loop: asyncio.AbstractEventLoop,
        on_changed: Callable[[], None],
        report: Callable[[str, str], None],
        # By default there are no addresses. None means that discovery has no result yet.
        seeds: Callable[[], Mapping[str, str] | None] = dict,
    ) -> None:
        self._settings = settings
        self._identity = identity
        self._members: Mapping[str, Member] = {}
        self._loop = loop
        self._on_changed = on_changed
        self._report = report
        self._seeds = seeds
        # This node's coordination endpoint; empty before `start`.
        self._endpoint = ""
        self._join = [coordination_endpoint(seed) for seed in settings.join]
        self._rule = BootstrapRule(identity.node, settings, loop.time())
        self._exit_stack = contextlib.ExitStack()
        # For each rival, the timer that forgets it.
        self._rivals: dict[_Rival, asyncio.TimerHandle] = {}
        self._wrong_version = ""  # the reason of a recent refusal for a version
        self._wrong_version_timer: asyncio.TimerHandle | None = None

    def start(self, members: Mapping[str, Member]) -> None:
        """Mark this node as a joiner, and find out whether it is a seed. Call it once the node listens."""
        me = self._identity.node
        self._endpoint = members[me].endpoints[Channel.COORDINATION.value]
        self._rule = BootstrapRule(me, self._settings, self._loop.time())  # survivors can reply only from here on
        if self._join:
            self._exit_stack.enter_context(mark_joiner(self._settings.cluster, me, self._join))
            self._exit_stack.callback(start_task(self._resolve_join(), self._loop).cancel)

    def close(self) -> None:
        """Release marks and timers. Idempotent."""
        self._exit_stack.close()
        cancel(*self._rivals.values(), self._wrong_version_timer)

    @property
    def may_bootstrap(self) -> bool:
        """Whether this node's settings allow it to bootstrap a group alone."""
        return not self._rule.obstacle

    def decide(self) -> BootstrapDecision:
        """Apply the bootstrap rule to the current view."""
        cluster_id, members = self._identity.cluster_id, self._members
        if self._wrong_version and not cluster_id:  # the refused node may belong to this cluster's group
            return BootstrapDecision(f"it has not begun: {self._wrong_version}", backs=self._identity.backs)
        is_due = self._endpoint and self.may_bootstrap and not cluster_id
        joiners = joiners_of(self._settings.cluster, self._endpoint, members) if is_due else {}
        return self._rule.decide(cluster_id, members, joiners, self._loop.time(), self._identity.backs, self._seeds())

    def back(self, candidacy: str) -> None:
        """Store and gossip which candidacy this node backs.

        Raises:
            OSError: The data directory cannot be written.
        """
        if candidacy != self._identity.backs:
            self._identity.set_candidacy(candidacy)
            self._on_changed()

    def on_view(self, members: Mapping[str, Member]) -> None:
        """Store a new membership view, and forget the rivals that have joined this group."""
        names_before = self._names_in_group() if self._rivals else set()
        self._members = members
        if self.may_bootstrap and not self._identity.cluster_id:
            self._rule.observe(members)
        for rival in list(self._rivals):
            if rival[0] in self._names_in_group() - names_before:
                self._forget(rival)

    def on_rival(self, name: str, cluster_id: str, restored_at: int = 0) -> None:
        """Record a node that belongs to another group, and report it once."""
        rival, ours = (name[:_TEXT_MAX], cluster_id[:_TEXT_MAX], restored_at), self._identity.cluster_id
        known = self._rivals.get(rival)
        # Ignore the node if this node has no group yet, if both are in one group, or if the table is full.
        if ours in ("", cluster_id) or (known is None and len(self._rivals) >= _RIVALS_MAX):
            return
        self._rivals[rival] = self._loop.call_later(_RIVAL_TTL_S, self._forget, rival)
        if known is None:
            self._report_rivals()
        else:
            known.cancel()

    def on_wrong_version(self, reason: str) -> None:
        """Report that this node and another cannot meet because of their versions. No group begins meanwhile."""
        cancel(self._wrong_version_timer)
        self._wrong_version_timer = self._loop.call_later(_WRONG_VERSION_TTL_S, self._set_wrong_version, "")
        self._set_wrong_version(self._wrong_version or reason)

    def _set_wrong_version(self, reason: str) -> None:
        self._wrong_version = reason
        self._report("version", reason)

    def _forget(self, rival: _Rival) -> None:
        self._rivals.pop(rival).cancel()
        self._report_rivals()

    def _report_rivals(self) -> None:
        if not self._rivals:
            self._report("two_groups", "")
            return
        from fdn.coordination.founding.split_brain import describe_groups  # imported late, because rivals are rare

        groups = {self._identity.cluster_id: self._names_in_group() | {self._identity.name}}
        restores = {self._identity.cluster_id: self._identity.restored_at}
        for name, cluster_id, restored_at in self._rivals:
            groups.setdefault(cluster_id, set()).add(name)
            restores[cluster_id] = max(restores.get(cluster_id, 0), restored_at)
        self._report("two_groups", describe_groups(groups, restores))

    def _names_in_group(self) -> set[str]:
        return {
            it.name
            for it in self._members.values()
            if it.status == "alive"
            and it.raft_status is not None
            and it.raft_status.cluster_id == self._identity.cluster_id
        }

    async def _resolve_join(self) -> None:
        """Make this node a seed if every address in `join` is its own. Retry while a host name does not resolve."""
        own, bind = Endpoint.parse(self._endpoint), self._settings.bind_address.base
        while not self._identity.cluster_id and not self._settings.expect:
            try:
                for address in self._join:
                    if not await is_own_address(Endpoint.parse(address), own, bind):
                        return
            except OSError:  # a container's name may appear after its start
                await asyncio.sleep(self._settings.links.redial_max_s)
            else:
                self._rule.obstacle = obstacle_to_bootstrap(self._settings, joins_only_itself=True)
                self.on_view(self._members)
                self._on_changed()
                return
