"""Decides when a client leaves a node whose event loop is wedged. No I/O.

Such a node still replies on `coordination`, and lists itself as `wedged`. If another member serves, the client leaves:

- A client that only calls *moves* at once. Its open calls stay at the former node until their timeouts.
- Any other client may have casts or events at that node, which must not arrive behind newer ones. So it first waits for
  a recovery, which loses nothing. It then *abandons* the node as a lost one, and the node drops those messages.

Wire format: `docs/spec/0001-wire.md`, section 5, "Wedged nodes".
"""

from typing import TYPE_CHECKING, Any, Final, Literal

from fdn.client.next_node import usable_endpoint
from fdn.client.pending import Pending, ReplyStream

if TYPE_CHECKING:
    from fdn.client.core import Core

__all__ = ("WedgeFailover",)

# The bounds of the wait for a recovery. The lower one exceeds the stall after which a node holds back the messages of
# its clients: see `fdn.runtime.links.stall_fence`.
_RECOVERY_S_MIN: Final = 5.0
_RECOVERY_S_MAX: Final = 15.0
# Requests about the node itself. An operator sends them to a wedged node on purpose.
_ABOUT_NODE: Final = ("fdn.node.", "fdn.debug.", "fdn.upgrade.")


class WedgeFailover:
    """One wedge of a client's node.

    Args:
        lag_ms: The time for which the node has been blocked. The client waits as long again for a recovery.
    """

    def __init__(self, core: "Core", lag_ms: object, now: float) -> None:
        lag_s = lag_ms / 1000 if isinstance(lag_ms, int) else 0.0
        self._core = core
        self._abandons_at = now + min(max(lag_s, _RECOVERY_S_MIN), _RECOVERY_S_MAX)
        # One of these calls may be the work that blocks the node, and its caller has chosen how long to wait.
        self._awaited = {it.number for it in self._open_calls("data") if _is_users_call(it)}
        self._requests: set[int] = set()  # the system requests that were open at the previous decision

    def decide(self, members: list[Any], now: float) -> Literal["stay", "move", "abandon"]:
        """Return the client's next step, given the wedged node's list of the members."""
        earlier = self._requests
        self._requests = {it.number for it in self._open_calls("coordination") if not it.target.startswith(_ABOUT_NODE)}
        links = [self._core.connection.links[channel] for channel in ("data", "events")]
        is_held_up = any(link.dialled for link in links) or not earlier.isdisjoint(self._requests)
        if not is_held_up or not any(usable_endpoint(it) and it["state"] == "serving" for it in members):
            return "stay"
        if not any(link.ready and (link.has_receivers or link.send_queue.has_one_way) for link in links):
            return "move"
        if now < self._abandons_at or any(it.number in self._awaited for it in self._open_calls("data")):
            return "stay"
        return "abandon"

    def _open_calls(self, channel: str) -> list[Pending]:
        return [it for it in self._core.open_calls() if it.channel == channel and it.sent and it.link is None]


def _is_users_call(pending: Pending) -> bool:
    return not isinstance(pending, ReplyStream) and not pending.target.startswith("fdn.")
