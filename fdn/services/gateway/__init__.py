"""The HTTP gateway: calls, tasks, signals, actors and events as JSON, for languages without a client."""

__all__ = ()
