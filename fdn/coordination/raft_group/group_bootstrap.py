"""The start of a new Raft group, as `fdn.coordination.founding.rule` decides it."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from fdn.coordination.raft_group.lazy_consensus import LazyConsensus
from fdn.coordination.raft_group.local_log import LocalLog
from fdn.coordination.raft_group.log_problems import (
    STORAGE,
    problem_of,
    storage_failed,
)
from fdn.coordination.requests.messages import (
    PROTOCOL,
    ConsensusRequestBatch,
    encode,
)
from fdn.scopes.background import cancel
from fdn.values.entropy import wall_ms

__all__ = ("GroupBootstrap",)

_log = logging.getLogger(__name__)
_BOOTSTRAP_POLL_S: Final = 0.5


class GroupBootstrap:
    """Bootstraps the group on this node, or requests that of the node that the rule names.

    Attributes:
        is_wanted: Whether a request has needed consensus, so that a bootstrap may begin.
    """

    def __init__(self, consensus: LazyConsensus, loop: asyncio.AbstractEventLoop, local: LocalLog) -> None:
        self.is_wanted = False
        self._consensus = consensus
        self._identity = consensus.identity
        self._loop = loop
        self._local = local
        self._me = consensus.identity.node
        self._timer: asyncio.TimerHandle | None = None

    def start_if_due(self) -> None:
        """Apply the bootstrap rule: bootstrap here, request it of another node, or keep waiting."""
        if self._me in self._consensus.first_voters and not problem_of(self._consensus.members.get(self._me), STORAGE):
            self._local.open_soon()  # the bootstrapper may have died before its first message
        if self._local.is_opening() or self._identity.cluster_id or self._local.is_closed:
            return
        decision = self._consensus.bootstrap.decide()
        try:
            self._consensus.bootstrap.back(decision.backs)
        except OSError as error:
            self._consensus.report(STORAGE, storage_failed(error))
            return
        if self._local.is_opening():  # `back` has published a view, for which this method has run already
            return
        if self._consensus.settings.expect and self._timer is None and not decision.voters:
            # poll, because a seed's reply causes no new view
            self._timer = self._loop.call_later(_BOOTSTRAP_POLL_S, self._poll)
        if decision.voters:
            self._local.begin_opening(self._bootstrap_group(decision.voters))
        elif decision.bootstrapper:
            # an empty batch requests a bootstrap
            self._consensus.control.send(decision.bootstrapper, PROTOCOL, encode(ConsensusRequestBatch(())))

    def close(self) -> None:
        """Stop polling."""
        cancel(self._timer)

    def _poll(self) -> None:
        self._timer = None
        if self._local.group is None:
            self.start_if_due()

    async def _bootstrap_group(self, backers: Sequence[str]) -> None:
        from fdn.coordination.founding.split_brain import new_cluster_id
        from fdn.coordination.raft_group.autopilot_driver import first_voters

        cluster_id = new_cluster_id(wall_ms() / 1000)
        await self._local.open(first_voters(self._consensus, backers), cluster_id)
        if self._identity.cluster_id == cluster_id:  # otherwise another node has bootstrapped while the log opened
            self._consensus.confirm(self._identity.confirmed or self._identity.oldest_running)
            _log.info("consensus of cluster %s begins here", cluster_id)
