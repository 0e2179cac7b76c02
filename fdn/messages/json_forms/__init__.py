"""The JSON form of each type: its JSON Schema, and the conversion of a JSON value by that schema."""

__all__ = ()
