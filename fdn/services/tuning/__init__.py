"""Self-tuning: one node tries other values for fdn's own pools, windows and batches, and keeps measured gains.

The *decider* is the node that holds the tuner's lease. A *load* is a kind of workload, recognised by its mix of work,
and each load has its own tuned values. A setting is *pressed* while it may be the limit that holds a node back.
"""

__all__ = ()
