"""The restart of a node on request: it drains, hands its leaderships over, stops, and starts again."""

__all__ = ()
