"""The reading side of durable streams: consumer groups, dead letters and replay.

A consumer is a `DurableSubscription`, which has one `GroupFeed` for each stream. The feed pulls events from the
stream's leader, and reports their outcomes. On the leader, `StreamGroups` routes each request to the group's
`GroupCoordinator`, which drives the pure `DurableGroup`, and persists it through `GroupStore`.
"""

__all__ = ()
