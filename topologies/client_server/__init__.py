"""The client-server overlay: a few servers form a mesh, and each client attaches to one or two of them.

Start with `fdn.topologies.client_server.client_server`.
"""

from typing import TYPE_CHECKING

from fdn.topologies.client_server.messages import Message

__all__ = ("ClientServer", "ClientServerSettings", "ClientServerStats", "Message")

# Every node decodes the messages. The core is imported only when a node runs this overlay.
if TYPE_CHECKING:
    from fdn.topologies.client_server.client_server import ClientServer, ClientServerStats
    from fdn.topologies.client_server.settings import ClientServerSettings
else:

    def __getattr__(name):
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        import fdn.topologies.client_server.client_server as core

        return getattr(core, name)
