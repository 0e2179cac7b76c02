"""The kind `stops`: a seed with no fault but orderly stops, whose oracle excuses nothing near a stop.

The other workloads let a message vanish near any fault, also near a planned one. So such a seed has its own routes and
stops (`plan`, `story`), traffic (`traffic`) and oracle (`ledger`).
"""

__all__ = ()
