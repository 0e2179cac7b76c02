"""The names by which a call chooses among the clients that serve one name at a node. Spec 0001, section 4.7."""

from typing import Final

__all__ = ("EVERY_INSTANCE", "NAMED_CLIENT", "PREFERRED_CLIENT")

PREFERRED_CLIENT: Final = "fdn-client"  # a header: the id of the client that a call with a request stream prefers
NAMED_CLIENT: Final = "fdn-instance"  # a header: the id of the only client that may get a call
EVERY_INSTANCE: Final = "@*"  # the end of the target of a client's `call_all`
