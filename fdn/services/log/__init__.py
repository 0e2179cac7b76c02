"""The replicated log, on which streams and partitions stand. `docs/explanation/streams.md` describes the design."""

__all__ = ()
