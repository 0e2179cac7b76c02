"""HyParView: a partial-view overlay for thousands of nodes. Start with `fdn.topologies.hyparview.hyparview`."""

from typing import TYPE_CHECKING

from fdn.topologies.hyparview.messages import Message, Peer

__all__ = ("HyParView", "HyParViewSettings", "HyParViewStats", "Message", "Peer")

# Every node decodes the messages. The core is imported only when a node runs this overlay.
if TYPE_CHECKING:
    from fdn.topologies.hyparview.hyparview import HyParView
    from fdn.topologies.hyparview.interface import HyParViewStats
    from fdn.topologies.hyparview.settings import HyParViewSettings
else:

    def __getattr__(name):
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        import fdn.topologies.hyparview.hyparview as core

        return getattr(core, name)
