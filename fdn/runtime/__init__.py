"""The runtime of a node: the control plane, the data plane and their links, which drive the pure cores.

A *core* is a sans-I/O protocol state machine: it takes inputs and the time, and returns effects. A *driver* feeds a
core and carries out its effects.

The *control plane* runs membership and consensus on the `coordination` and `gossip` channels, normally on its own
thread. It never runs user code, so heartbeats continue while user code blocks. The *data plane* carries users' messages
on the `data` and `events` channels, on the user's event loop.
"""

__all__ = ()
