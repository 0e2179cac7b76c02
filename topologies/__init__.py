"""Membership and overlay protocols as pure state machines: SWIM, overlays, partition healing and replicated records.

Each protocol is a sans-I/O *core*: `handle(input, now)` returns effects, and `next_deadline()` returns when the core
needs a `Tick`. A *driver* outside this package feeds the inputs and carries out the effects. Nothing in this package
imports `fdn`, `transports` or `consensus`, opens a socket or reads a clock.
"""

__all__ = ()
