"""Live configuration: typed values in layers, changed by releases. `docs/explanation/configuration.md` explains it."""

__all__ = ()
