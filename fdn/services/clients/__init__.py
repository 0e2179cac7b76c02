"""The list of the cluster's clients, for `fdn clients` and the dashboard."""

__all__ = ()
