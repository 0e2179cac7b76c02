"""The kinds of overlay, by the names used in settings and messages."""

import enum

__all__ = ("Shape",)


class Shape(enum.StrEnum):
    """A kind of overlay."""

    FULL_MESH = "full-mesh"
    HYPARVIEW = "hyparview"
    CLIENT_SERVER = "client-server"
    STATIC = "static"

    @property
    def is_partial(self) -> bool:
        """Whether this is a partial overlay, in which a node does not link to every member."""
        return self is not Shape.FULL_MESH
