"""Federation: separate clusters call each other's services, and exchange events, through gateways.

A *gateway* is a node with a *link* to another cluster, to which it connects as a client. It polls that cluster's
exported services, offers them here as its own, and forwards their calls. Membership, consensus and keys stay separate.
"""

__all__ = ()
