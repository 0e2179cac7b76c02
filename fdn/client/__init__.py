"""The thin client: it uses a cluster through one node, without joining it or binding a port.

It needs only pyzmq and msgpack, and imports heavier modules on first use, so that scripts start quickly.

The design is sans-I/O, in three layers:

- `Core` is the protocol state machine. It has no sockets, clocks or threads.
- `ClientOperations` holds the operations, such as a call or a subscribe. Each is a generator that yields a `Wait`.
- A driver runs the operations and owns the sockets: `fdn.Client` on asyncio, `fdn.sync.Client` with threads.

Wire format: `docs/spec/0001-wire.md`.
"""

__all__ = ()
