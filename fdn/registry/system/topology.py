"""`node.topology`: shows and switches the overlay, which decides which members hold links to one another.

The module has both the user's handle and the handlers of the system requests `fdn.topology.*`.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import BadRequest
from fdn.runtime.control.control_requests import SystemRequestHandler
from fdn.system_requests.handle import Handle
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.runtime.control.control_plane import ControlPlane

__all__ = ("Topology", "topology_handlers")

_SHOW: Final = "fdn.topology.show"
_SET: Final = "fdn.topology.set"
_PLAN: Final = "fdn.topology.plan"
_HISTORY: Final = "fdn.topology.history"
_TIMEOUT_S: Final = 60.0  # a switch times out by itself much earlier

SendRequest = Callable[..., Awaitable[Any]]


class Topology(Handle):
    """The cluster's overlay topology: `node.topology`."""

    def __init__(self, ask: SendRequest) -> None:
        self._send_request = ask

    def __repr__(self) -> str:
        return "<topology: show, set, plan, history>"

    async def show(self) -> dict[str, Any]:
        """Return the current topology and this node's links.

        Returns:
            A dict of `topology`, `epoch`, `preparing` (the next topology, or empty), `coordinator`, `members`,
            `neighbours` and `links`. Each link has `name`, `neighbour`, `open` and `why`.
        """
        return dict(await self._send_request(_SHOW, None, timeout=None))

    async def set(self, name: str, timeout: Duration = _TIMEOUT_S) -> dict[str, Any]:
        """Switch the running cluster to another topology, and wait for the outcome.

        New links open before old links close. If a new link fails, the old topology stays.

        Args:
            name: "full-mesh", "hyparview", "client-server" or "static".
            timeout: The longest wait. The switch continues after a timeout.

        Returns:
            A dict of the resulting `topology`, `epoch`, `why_not` (empty on success), `late` (unconfirmed members) and
            `took_s`.

        Raises:
            BadRequest: `name` is unknown.
            Conflict: The topology is already active, or another switch is running.
            DeadlineExceeded: No outcome came in time.
        """
        return dict(await self._send_request(_SET, name, timeout=timeout))

    async def plan(self) -> dict[str, Any]:
        """Return the advisor's `recommended` topology, and the estimated `costs` of each topology."""
        return dict(await self._send_request(_PLAN, None, timeout=None))

    async def history(self) -> list[dict[str, Any]]:
        """Return this node's topology changes, oldest first: dicts of `age_s`, `epoch`, `topology` and `said`."""
        return list(await self._send_request(_HISTORY, None, timeout=None))


def topology_handlers(control: "ControlPlane") -> dict[str, SystemRequestHandler]:
    """Return the handlers of `fdn.topology.*`, by name. They run on the control plane's loop."""
    from fdn.runtime.membership.overlay_driver import shape_named  # `Topology` is imported without the control plane

    async def change(payload: Any) -> dict[str, Any]:
        if not isinstance(payload, str):
            raise BadRequest(f"{_SET} takes a name", hint='such as "hyparview"')
        name = shape_named(payload).value
        overlays = control.overlays
        assert overlays is not None
        if overlays.is_coordinator:
            return await overlays.switch(name)
        return dict(await control.send_request(overlays.coordinator, _SET, name, _TIMEOUT_S))

    return {
        _SHOW: lambda payload: control.overlays and control.overlays.describe(),
        _SET: change,
        _PLAN: lambda payload: control.advisor and control.advisor.plan(),
        _HISTORY: lambda payload: control.overlays and control.overlays.history(),
    }
