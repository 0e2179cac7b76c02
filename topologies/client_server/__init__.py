"""The client-server overlay: a few servers form a mesh, and each client attaches to one or two of them.

Start with `fdn.topologies.client_server.client_server`. Every node decodes the messages. The core is imported only
when a node runs this overlay.
"""

from fdn.topologies.client_server.messages import Message

__all__ = ("Message",)
