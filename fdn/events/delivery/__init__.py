"""Acknowledged delivery of events and casts: at least once, effectively once, ordered by key, and causal.

The protocol logic is in pure cores, mainly `Sender` and `Receiver`. `AckedDelivery` connects them to links, timers and
handlers; start reading there.
"""

__all__ = ()
