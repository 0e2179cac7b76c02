"""The dashboard: a web page about the whole cluster, served by any node or by a client.

`fdn.services.dashboard.server` is the HTTP server, and `fdn.services.dashboard.feeds` keeps its data current.
`fdn.services.dashboard.collector` builds the overview. The browser's modules are in `static`.
"""

__all__ = ()
