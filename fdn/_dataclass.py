"""The `dataclass` decorator of this package. It lives in `topologies`, which needs it too and cannot import `fdn`."""

from fdn.topologies.lazy_dataclass import dataclass, own_annotations

__all__ = ("dataclass", "own_annotations")
