"""The lazy `dataclass` decorator. It lives in `transports`, which uses it too and may import nothing from `fdn`."""

from fdn.transports.lazy_dataclass import dataclass, own_annotations

__all__ = ("dataclass", "own_annotations")
