"""Job queues in consensus: `node.queue`."""

__all__ = ()
