"""Forecasts, anomaly detection and tuning advice. Each is computed on request from the members' own metrics."""

__all__ = ()
