"""The `actors` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within

__all__ = ("ActorSettings",)

_MIB = 1024 * 1024


@dataclass(frozen=True)
class ActorSettings:
    """`actors`: this node's limits for all actors, and its part in their placement."""

    KEY = "actors"

    # This node's share of the actors, relative to the weights of the other nodes.
    weight: int = within(1, 1, 1000)
    # Actors in this node's memory. At the limit, an idle saved actor leaves for a new one.
    # Without such an actor, the call fails with `Overloaded`. Running alarms take at most half of the limit.
    active_max: int = within(100_000, 1, 10_000_000)
    # Encoded states and kept replies of the saved actors in this node's memory. Past the limit, idle actors leave, and
    # no call fails. A class with `idle=None` does not count.
    active_bytes_max: int = within(1024 * _MIB, 1024, 2**50)
    # Unanswered calls of one actor, unless its class sets `mailbox_max`. Further calls fail with `Overloaded`.
    mailbox_max: int = within(1000, 1, 100_000)
    # Calls of one actor class that this node runs or forwards at once.
    calls_max: int = within(10_000, 1, 1_000_000)
    # Encoded size of one actor's state. It also limits the actor's kept replies, its alarms, and one call's tasks.
    state_bytes_max: int = within(_MIB, 1024, _MIB)
    # Time for which an actor remembers a call's `id`, and answers a repeated call with the first reply.
    dedup_window_s: Seconds = duration(600.0, 1.0, 7 * 86_400.0)
    # Time for which an actor keeps the outcome of a call that fdn has repeated. A frozen node may hold a copy of it.
    repeat_window_s: Seconds = duration(86_400.0, 600.0, 30 * 86_400.0)
    # Call ids that one actor remembers. Beyond this number, the actor forgets the oldest.
    replies_max: int = within(10_000, 16, 10_000)
    # Time limit of the method that an alarm runs.
    alarm_timeout_s: Seconds = duration(60.0, 0.1, 86_400.0)
    # Time between two comparisons of this node's load with that of the other nodes.
    balance_interval_s: Seconds = duration(5.0, 0.1, 3600.0)
    # Actors that this node moves away after one comparison. 0 switches rebalancing off.
    moves_max: int = within(64, 0, 10_000)
