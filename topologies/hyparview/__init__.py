"""HyParView: a partial-view overlay for thousands of nodes. Start with `fdn.topologies.hyparview.hyparview`.

Every node decodes the messages. The core is imported only when a node runs this overlay.
"""

from fdn.topologies.hyparview.messages import Message, Peer

__all__ = ("Message", "Peer")
