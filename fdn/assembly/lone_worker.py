"""The wait of a stateless node for its cluster.

Such a node stores no keys and no configuration release. Alone, it would admit a revoked key, and ignore a kill switch.
A worker that waits itself knows no more, so it gossips that it waits. If no worker misses a node, the cluster has no
state node to wait for.
"""

import asyncio
import logging
from typing import Final

from fdn.errors import Unreachable
from fdn.runtime.control.control_plane import ControlPlane
from fdn.scopes.background import done_within
from fdn.settings import Settings

__all__ = ("begin_wait", "end_wait", "meet_cluster")

_log = logging.getLogger(__name__)
_CHECK_S: Final = 0.5  # a seed's reply may change no view
_RECORD_WAIT_S_MAX: Final = 300.0  # a slow seed's record may follow a join that has outlasted its timeout
_RECORD: Final = "waits"
_MISSES_NODE: Final = b"absent"  # discovery, or an address in `join` without a member, may still yield a state node
_MISSES_NONE: Final = b"met"


def begin_wait(control: ControlPlane) -> None:
    """Admit no client, and show other workers that this one waits. Call it before the node joins."""
    control.links.hold_clients(True)
    control.publish_part(_RECORD, _MISSES_NODE)


def end_wait(control: ControlPlane) -> None:
    """Admit clients, and let other workers start with this one."""
    control.links.hold_clients(False)
    control.publish_part(_RECORD, b"")


async def meet_cluster(control: ControlPlane, settings: Settings, ends_at: float) -> None:
    """Wait until a state node, or a serving node that `join` lists, is a member. Run it on the control plane's loop.

    Args:
        ends_at: The loop time at which the wait fails, unless a listed member's record is still on its way.

    Raises:
        Unreachable: No such node has answered.
    """

    def has_met() -> bool:
        view, listed = control.last_view, control.joiner.listed_members()
        others = [it for it in view.members.values() if it.status == "alive" and not it.me]
        if any(it.raft_status is not None and not it.raft_status.stateless for it in others):
            return True
        # A member has a version once its record has arrived.
        waits = {it.node: view.parts.get(it.node, {}).get(_RECORD) for it in others if it.version}
        if any(node in listed and wait is None for node, wait in waits.items()):
            return True
        is_complete = listed <= waits.keys() and not settings.discovery.looks
        control.publish_part(_RECORD, _MISSES_NONE if is_complete else _MISSES_NODE)
        may_others_miss = len(waits) < len(others) or _MISSES_NODE in waits.values()
        return is_complete and not (listed and may_others_miss)

    def awaits_record() -> bool:
        members = control.last_view.members
        return any(it not in members or not members[it].version for it in control.joiner.listed_members() if it)

    now = asyncio.get_running_loop().time
    records_end_at = now() + _RECORD_WAIT_S_MAX
    if not has_met():
        _log.info("this stateless node waits for a state node")
    while not has_met():
        if now() >= ends_at and not (now() < records_end_at and awaits_record()):
            raise Unreachable(
                f"this stateless node has met no state node within join_timeout_s={settings.join_timeout_s:g}",
                hint="start the state nodes, and check `join` and `fdn discover`; "
                "in a cluster without state nodes, omit `stateless`",
            )
        await done_within(_CHECK_S, control.next_view())
