"""The dashboard: one page about the whole cluster, served from any node. The browser's modules are in `static`."""

__all__ = ()
