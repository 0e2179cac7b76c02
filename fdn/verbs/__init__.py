"""The public methods of `fdn.Node`, as one mixin class for each topic.

Each mixin derives from `fdn.assembly.builder.Assembly`, which holds the node's components, and `fdn.node.Node` inherits
them all. To add a topic, add a module here, and list its class among the bases of `Node`. An operation becomes a
method, and a whole service becomes a thin property.
"""

__all__ = ()
