"""A type that lets mypy check the arguments of `spawn` against a function that also takes injected parameters."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fdn.node import Node
    from fdn.services.supervision.declaration import ChildContext
    from fdn.sync.node import Node as BlockingNode

    class ChildSupplied(ChildContext, Node, BlockingNode):  # type: ignore[misc]
        """A subtype of every type that fdn injects into a child, so it matches each such parameter."""

else:

    class ChildSupplied:
        """The run-time placeholder for the type above."""


__all__ = ("ChildSupplied",)
