"""Problem detection and alerting: built-in checks, rules over metrics and events, and notifications.

Each member reports its *vitals*: error rates, latencies, resource trends and its own problems. Any node can combine the
vitals with its membership view into the cluster's list of problems. One node, the *notifier*, turns problems and rules
into alerts and sends the notifications. The alerts, silences and history form the *ledger*, which is kept in the
key-value store.
"""

__all__ = ()
