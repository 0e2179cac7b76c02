"""Self-tuning: one decider tries other values for fdn's own pools, windows and batches, and keeps measured gains."""

__all__ = ()
