"""HyParView: a partial-view overlay for thousands of nodes. Start with `fdn.topologies.hyparview.hyparview`."""

from fdn.topologies.hyparview.hyparview import HyParView
from fdn.topologies.hyparview.interface import HyParViewStats
from fdn.topologies.hyparview.messages import Message, Peer
from fdn.topologies.hyparview.settings import HyParViewSettings

__all__ = ("HyParView", "HyParViewSettings", "HyParViewStats", "Message", "Peer")
