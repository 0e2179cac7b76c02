"""Durable streams: replicated logs of events. `docs/explanation/streams.md` describes the design."""

__all__ = ()
