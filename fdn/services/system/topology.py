"""`node.topology`: which members hold links to one another, and how to change it. Both sides of `fdn.topology.*`."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from fdn.durations import Duration
from fdn.errors import BadRequest
from fdn.runtime.control_plane import ControlPlane
from fdn.runtime.control_requests import Answer
from fdn.runtime.overlays import shape_named

__all__ = ("Topology", "topology_answers")

_SHOW: Final = "fdn.topology.show"
_SET: Final = "fdn.topology.set"
_PLAN: Final = "fdn.topology.plan"
_HISTORY: Final = "fdn.topology.history"
_TIMEOUT_S: Final = 60.0  # a switch gives up by itself long before

Ask = Callable[..., Awaitable[Any]]


class Topology:
    """What a node's `topology` is.

    Args:
        ask: Asks this node's own control plane: a request, a payload and `timeout=`.
    """

    def __init__(self, ask: Ask) -> None:
        self._ask = ask

    def __repr__(self) -> str:
        return "<topology: show, set, plan, history>"

    async def show(self) -> dict[str, Any]:
        """What runs, and this node's links.

        Returns:
            A map of `topology`, `epoch`, `preparing` (what it is being changed to, or empty), `coordinator`, `members`,
            `neighbours`, and `links`, each with `name`, `neighbour`, `open` and `why`.
        """
        return dict(await self._ask(_SHOW, None, timeout=None))

    async def set(self, name: str, timeout: Duration = _TIMEOUT_S) -> dict[str, Any]:
        """Change the topology of the whole cluster, while it works on. Returns when it has been done or given up.

        The new links are made before the old ones go; if they cannot be, everything stays as it is.

        Args:
            name: "full-mesh", "hyparview", "client-server" or "static".
            timeout: Seconds to wait; the change goes on regardless.

        Returns:
            A map of `topology` (which runs now), `epoch`, `why_not` (empty if it is the new one), `late` (names of
            members that had not confirmed) and `took_s`.

        Raises:
            BadRequest: There is no such topology.
            Conflict: It runs already, or is being changed.
            DeadlineExceeded: Nothing was heard in time.
        """
        return dict(await self._ask(_SET, name, timeout=timeout))

    async def plan(self) -> dict[str, Any]:
        """What the advisor makes of the cluster: `recommended`, and the `costs` of each topology. See
        `fdn.topologies.advisor` for the model.
        """
        return dict(await self._ask(_PLAN, None, timeout=None))

    async def history(self) -> list[dict[str, Any]]:
        """What has become of this node's topology, oldest first: maps of `age_s`, `epoch`, `topology` and `said`."""
        return list(await self._ask(_HISTORY, None, timeout=None))


def topology_answers(control: ControlPlane) -> dict[str, Answer]:
    """The system requests `fdn.topology.*` by name, on the control plane's loop."""

    async def change(payload: Any) -> dict[str, Any]:
        if not isinstance(payload, str):
            raise BadRequest(f"{_SET} takes a name", hint='such as "hyparview"')
        name = shape_named(payload).value
        overlays = control.overlays
        assert overlays is not None
        if overlays.leads:
            return await overlays.switch(name)
        return dict(await control.ask(overlays.coordinator, _SET, name, _TIMEOUT_S))

    return {
        _SHOW: lambda payload: control.overlays and control.overlays.describe(),
        _SET: change,
        _PLAN: lambda payload: control.advising and control.advising.plan(),
        _HISTORY: lambda payload: control.overlays and control.overlays.history(),
    }
