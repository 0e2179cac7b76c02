"""Worker processes and threads: pools that run a node's functions outside its event loop.

`pool` is the interface. `forkserver` and `process` are the node's side, `server` and `child` the other side, and
`pickling` and `pipe` lie between them. Pickles cross only the private sockets between a node and its own children.
"""

__all__ = ()
