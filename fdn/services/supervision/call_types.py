"""The type with which mypy checks the arguments of `spawn` against a function that also takes supplied parameters."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fdn.node import Node
    from fdn.services.supervision.declaration import ChildContext
    from fdn.sync.node import Node as BlockingNode

    class ChildSupplied(ChildContext, Node, BlockingNode):  # type: ignore[misc]
        """Fits each parameter that fdn supplies to a child."""

else:

    class ChildSupplied:
        """Fits each parameter that fdn supplies to a child."""


__all__ = ("ChildSupplied",)
