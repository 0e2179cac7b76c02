"""Supervision trees: long-running children on any node, restarted by the rules of Erlang's OTP.

A *child* is a function with `@app.child`. A *run* is one execution of it, and a *death* is the end of a run.

- `fdn.services.supervision.restart_strategies` is the pure restart logic of one tree.
- `fdn.services.supervision.tree_store` stores all trees on one partition's leader, and assigns their children to nodes.
- `fdn.services.supervision.child_host` runs the children of one node.
"""

__all__ = ()
