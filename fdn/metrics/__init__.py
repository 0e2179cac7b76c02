"""Counters, gauges and histograms, and the values that queries return. `fdn.services.metrics` serves them."""

__all__ = ()
