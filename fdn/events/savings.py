"""The event traffic that routing by interest saves, compared with a broadcast to every member. Pure.

The figures derive from the publisher's counters, so a plain `publish` pays nothing for them.
"""

__all__ = ("TrafficSavings",)


class TrafficSavings:
    """Counts the envelopes that a broadcast would have needed, and those that routing by interest did need.

    In the methods, `published` is the publisher's total of events, and `wanted` its total of direct envelopes.
    """

    def __init__(self) -> None:
        self._others = self._published = self._broadcast = self._wanted = self._saved = 0

    def on_members(self, others: int, published: int) -> None:
        """Set the number of other living members. It applies to the events after the first `published`."""
        self._broadcast += (published - self._published) * self._others
        self._others, self._published = others, published

    def on_spread(self) -> None:
        """Note that a counted event has gone to every member along a tree."""
        self._wanted += self._others

    def on_other_event(self, envelopes: int) -> None:
        """Count an event that the publisher's totals omit."""
        self._broadcast += self._others
        self._wanted += envelopes

    def totals(self, published: int, wanted: int) -> tuple[int, int]:
        """Return the envelopes that a broadcast would have needed, and those saved. Neither total ever decreases."""
        self.on_members(self._others, published)
        self._saved = max(self._saved, self._broadcast - self._wanted - wanted)
        return self._broadcast, self._saved
