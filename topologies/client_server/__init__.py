"""The client-server overlay: a few servers form a mesh, and each client attaches to one or two of them.

Start with `fdn.topologies.client_server.client_server`.
"""

from fdn.topologies.client_server.client_server import ClientServer, ClientServerStats
from fdn.topologies.client_server.messages import Message
from fdn.topologies.client_server.settings import ClientServerSettings

__all__ = ("ClientServer", "ClientServerSettings", "ClientServerStats", "Message")
