"""The kinds of overlay, by the names used in settings and messages."""

import enum

__all__ = ("Shape",)


class Shape(enum.StrEnum):
    """What an overlay looks like."""

    FULL_MESH = "full-mesh"
    HYPARVIEW = "hyparview"
    CLIENT_SERVER = "client-server"
    STATIC = "static"

    @property
    def is_partial(self) -> bool:
        """Whether there are members to which a node holds no link."""
        return self is not Shape.FULL_MESH
