"""The names of the notices about clients. A node routes them without importing the modules that serve clients."""

from typing import Final

__all__ = ("BEGUN", "CALL_MOVE", "CLIENT_MOVED", "OVERTAKES", "RESUBSCRIBED")

CLIENT_MOVED: Final = "fdn.moved"  # the `to` of the CORE that names a client's lost connection, and of its reply
CALL_MOVE: Final = "fdn.next"  # the `to` of the CORE that names a client's next node, and of the steps that follow
RESUBSCRIBED: Final = "fdn.resubscribed"  # the `to` of the CORE that ends a subscription of a lost connection
OVERTAKES: Final = "fdn.overtakes"  # the `to` of the CORE that announces a target
BEGUN: Final = "begun"  # the feature in a client's HELLO, and the `to` of the ACK that announces a run
