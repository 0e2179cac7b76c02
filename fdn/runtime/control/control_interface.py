"""The control plane's interfaces to the data plane and to layers such as consensus."""

from collections.abc import Callable
from typing import Protocol

import msgspec

from fdn.runtime.diagnostics import facts
from fdn.runtime.membership.view import View

__all__ = ("ControlLayer", "DataPlaneSide", "TopologyDecider")


class DataPlaneSide(Protocol):
    """The control plane's interface to the data plane. No method waits for the user's loop.

    `view_changed` and `fact` post their argument to that loop, and return at once.
    """

    def view_changed(self, view: View) -> None: ...

    def fact(self, fact: facts.Fact) -> None: ...

    def beat(self) -> bool:
        """Send a heartbeat to the user's loop.

        Returns:
            True if the loop is idle, so that no reply is needed. Otherwise that loop replies with
            `ControlPlane.on_beat`.
        """

    def blocking_code(self) -> str:
        """Describe the code that is blocking the user's loop, for logs and operators."""

    def blocking_work(self) -> tuple[str, bool]:
        """Return a name for the work that blocks the user's loop, and whether that work has no waiting caller."""


class ControlLayer(Protocol):
    """A layer above the control plane, such as the host of the parts. It is called on that plane's loop."""

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> bool:
        """Handle a member's message in a protocol that the plane does not know. Return whether the layer knows it."""

    def on_lost(self, node: str, detail: str) -> None:
        """Handle possible message loss: a connection ended, the member is dead, or messages stayed `UNDELIVERED`."""

    def on_view(self, view: View) -> None:
        """Handle a new view of the cluster."""


class TopologyDecider(Protocol):
    """The callback through which the control plane commits a change of topology to consensus."""

    def __call__(self, key: str, value: str, timeout_s: float, done: Callable[[int, str], None]) -> None:
        """Have a majority agree on a value, if this cluster has consensus.

        `done` is called once. It gets (revision, "") on success, (0, reason) on failure, and (0, "") without consensus.
        """
