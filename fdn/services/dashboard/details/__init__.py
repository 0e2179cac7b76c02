"""The feeds of the dashboard's own detail pages, and the queries that all feeds share."""

__all__ = ()
