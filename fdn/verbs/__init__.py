"""The methods of a running node ("verbs"), one module for each kind. `fdn.node.Node` inherits them all.

Each stands on `fdn.assembly.Assembly`, a node's parts, and knows nothing of the others. Another kind is another file
here, with a class that `Node` names among its bases: a verb is a method, a whole service a thin property.
"""

__all__ = ()
