"""The wait of a stateless node for its cluster.

Such a node stores no keys and no configuration release. Alone, it would admit a revoked key, and ignore a kill switch.
"""

import asyncio
import logging
from typing import Final

from fdn.errors import Unreachable
from fdn.runtime.control.control_plane import ControlPlane
from fdn.scopes.background import done_within
from fdn.settings import Settings

__all__ = ("meet_cluster",)

_log = logging.getLogger(__name__)
_CHECK_S: Final = 0.5  # a seed's reply may change no view


async def meet_cluster(control: ControlPlane, settings: Settings, ends_at: float) -> None:
    """Wait until a state node, or a node that `join` lists, is a member. Run it on the control plane's loop.

    Args:
        ends_at: The loop time at which the wait fails.

    Raises:
        Unreachable: No such node has answered.
    """

    def has_met() -> bool:
        statuses = (it.raft_status for it in control.last_view.members.values() if it.status == "alive")
        return control.joiner.has_met_listed() or any(it is not None and not it.stateless for it in statuses)

    if not has_met():
        _log.info("this stateless node waits for a state node")
    while not has_met():
        if asyncio.get_running_loop().time() >= ends_at:
            raise Unreachable(
                f"this stateless node has met no state node within join_timeout_s={settings.join_timeout_s:g}",
                hint="start the state nodes, and check `join` and `fdn discover`; "
                "in a cluster without state nodes, omit `stateless`",
            )
        await done_within(_CHECK_S, control.next_view())
