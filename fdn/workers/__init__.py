"""Worker processes and threads: pools that run a node's functions outside its event loop.

`fdn.workers.pool` is the entry point. `fdn.workers.forkserver` and `fdn.workers.worker_process` run in the node's
process. `fdn.workers.server` runs in the forkserver, and `fdn.workers.child` in each worker. `fdn.workers.pickling` and
`fdn.workers.pipe` carry the messages between them. Pickles cross only the private sockets between a node and its own
children.
"""

__all__ = ()
