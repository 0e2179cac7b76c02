"""The types that every core of this package uses: node id, term and log index."""

from typing import NewType

__all__ = ("LogIndex", "NodeId", "Term")

NodeId = NewType("NodeId", str)  # opaque here; two nodes never share one, and a wiped node comes back with another
Term = NewType("Term", int)  # 0 before the first election
LogIndex = NewType("LogIndex", int)  # the first entry has 1; 0 is before it
