"""Membership and overlay protocols as pure state machines: SWIM, overlays, partition healing and replicated records.

A core is handed an input and the time and returns effects (`handle(input, now)`, `next_deadline()`). Nothing in this
package imports `fdn`, `transports` or `consensus`, opens a socket or reads a clock.
"""

__all__ = ()

if __name__ == "topologies":  # imported by its top-level alias
    from fdn._moved import forward_top_level

    forward_top_level(__name__)
