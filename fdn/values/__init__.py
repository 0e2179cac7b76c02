"""Values as people write them and as users get them back: durations, sizes, times, text, addresses and tables."""

__all__ = ()
