"""Alerts: five built-in checks, rules over metrics and events, and one notifier for the cluster."""

__all__ = ()
