"""The one receiver of nodes, clients and durable groups: only the holder of an event acknowledges it.

A subscription is an `EventSource`. It gives each at-least-once event a `Delivery`, which is settled once. A `Cursor` is
one reader's position, and a `Consumer` runs a handler. `OnLoop` and `OnThreads` are the public methods, for asyncio
and for threads. The package imports neither asyncio nor msgspec at load, because a blocking client uses it.
"""

__all__ = ()
