"""The types that every core of this package uses: node id and incarnation."""

from typing import NewType

__all__ = ("Incarnation", "NodeId")

NodeId = NewType("NodeId", str)  # opaque here; two nodes never share one

# (boot generation, counter), compared as a tuple. A restart outranks every claim about the previous process. Within one
# generation, the counter rises each time the node refutes a claim.
Incarnation = tuple[int, int]
