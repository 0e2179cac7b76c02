"""Decides whether a stopping node starts its metrics part, which hands the node's counts over to another member."""

from typing import Any

from fdn.metrics.api import own_readings
from fdn.runtime.membership.view import NodeState

__all__ = ("has_counts_to_hand_over",)


def has_counts_to_hand_over(kernel: Any) -> bool:
    """Return whether the program has counted or sent anything, and another member serves."""
    # A simulation's traffic must not depend on its metrics, unless the test queries them.
    if kernel.host.loop is kernel.loop or not kernel.settings.section("metrics").history_bytes_max:
        return False
    if not any(it.reachable and it.state is NodeState.SERVING and not it.me for it in kernel.view().members.values()):
        return False
    has_messages = any(not meter.target.startswith("fdn.") for meter in kernel.recorder.meters())
    return has_messages or bool(own_readings(kernel.node.metrics))
