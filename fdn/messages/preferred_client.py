"""The header by which a call with a request stream chooses among the clients that serve one name at a node."""

from typing import Final

__all__ = ("PREFERRED_CLIENT",)

PREFERRED_CLIENT: Final = "fdn-client"  # its value is a client's id; spec 0001, section 4.7
