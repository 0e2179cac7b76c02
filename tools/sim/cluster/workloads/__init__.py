"""The workloads of `sim cluster`. Each uses one feature, and judges it by the manual alone."""

__all__ = ()
