"""The control plane's interfaces to the data plane and to layers such as consensus, and its counters."""

from collections.abc import Callable, Mapping
from typing import Protocol

import msgspec

from fdn._dataclass import dataclass
from fdn.runtime.control.control_bulk import BulkStats
from fdn.runtime.diagnostics import facts
from fdn.runtime.links.sessions import SessionsStats
from fdn.runtime.membership.view import View
from fdn.topologies import plumtree, records, relay, swim, switching
from fdn.transports.transport import ConnectionStats, ListenerStats

__all__ = ("ControlLayer", "ControlPlaneStats", "DataPlaneSide", "TopologyDecider")


class DataPlaneSide(Protocol):
    """What the control plane tells the other one. Each hands over to the other loop and returns at once."""

    def view_changed(self, view: View) -> None: ...

    def fact(self, fact: facts.Fact) -> None: ...

    def beat(self) -> bool:
        """Return True if the user's loop is idle. Otherwise answer with `ControlPlane.on_beat` from that loop."""

    def where(self) -> str:
        """Which code holds the user's loop right now, for people."""

    def holder(self) -> tuple[str, bool]:
        """Return a name for the work that holds the user's loop, and whether no caller waits for it."""


@dataclass(frozen=True, slots=True)
class ControlPlaneStats:
    """Counters since the start."""

    swim: swim.SwimStats
    records: records.RecordsStats
    bulk: BulkStats
    relay: relay.RelayStats | None  # None if relaying is disabled
    topology: switching.SwitcherStats
    broadcasts: plumtree.PlumtreeStats
    sessions: SessionsStats
    listeners: Mapping[str, ListenerStats]
    links: Mapping[str, ConnectionStats]
    unsent: int  # messages to peers that no open link led to
    malformed: int  # messages of core protocols that could not be read
    unknown_kinds: int
    data_lag_s: float  # latest lag of the application's event loop
    data_lag_worst_s: float


class ControlLayer(Protocol):
    """A layer above the control plane, such as the host of the parts. It is called on that plane's loop."""

    def on_message(self, sender: str, protocol: str, body: msgspec.Raw | bytearray) -> bool:
        """A member has sent a core message that this plane does not know. False: nor does the layer."""

    def on_lost(self, node: str, detail: str) -> None:
        """An open connection to a member ended, the member is held dead, or messages to it stayed `UNDELIVERED`."""

    def on_view(self, view: View) -> None:
        """The cluster looks like this now."""


class TopologyDecider(Protocol):
    """The control plane's way to consensus."""

    def __call__(self, key: str, value: str, timeout_s: float, done: Callable[[int, str], None]) -> None:
        """Have a majority agree on a value, if this cluster has consensus.

        `done` is called once, with its revision and "", or 0 and why it was not agreed on; 0 and "" without consensus.
        """
