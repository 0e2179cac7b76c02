"""The declared metadata of a service (labels, weight, endpoint), validated at declaration."""

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from fdn.errors import ConfigError
from fdn.values.text import unprintable

__all__ = ("MATCH_FIELDS", "ServiceDescription")

_LABEL: Final = re.compile(r"[\w./-]{1,64}")
MATCH_FIELDS: Final = ("version", "weight", "load", "health", "status", "node", "service")
_LABELS_MAX: Final = 32
_VALUE_CHARACTERS_MAX: Final = 256
_WEIGHT_MAX: Final = 1000


class ServiceDescription(msgspec.Struct, frozen=True):
    """Labels, weight and endpoint of one service of this node.

    Raises:
        ConfigError: A label, the weight or the endpoint is invalid.
    """

    service: str
    labels: Mapping[str, str] = {}
    weight: int = 1
    endpoint: str = ""

    def __post_init__(self) -> None:
        if len(self.labels) > _LABELS_MAX:
            raise self._error(f"{len(self.labels)} labels", f"expected at most {_LABELS_MAX}")
        for name, value in self.labels.items():
            if not _is_label(name):
                raise self._error(f"label {name!r}", "expected up to 64 letters, digits and _ . / -")
            if name in MATCH_FIELDS:
                remedy = f"pass {name}=" if name in ("version", "weight") else f"rename it, for example to app_{name}"
                raise self._error(f"label {name!r} has the name of a field, which a match tests in its place", remedy)
            if character := unprintable(str(value)):
                raise self._error(f"label {name}={value!r}", f"remove {character}: a label is printable text")
            if not _is_value(value):
                raise self._error(
                    f"label {name}={value!r}", f"expected a string of up to {_VALUE_CHARACTERS_MAX} characters"
                )
        if not _is_weight(self.weight):
            raise self._error(f"weight={self.weight!r}", f"expected 1 to {_WEIGHT_MAX}")
        if self.endpoint and not _is_endpoint(self.endpoint):
            raise self._error(f"endpoint={self.endpoint!r}", "expected HOST:PORT, such as 10.0.0.5:8080")
        # No member could decode True or None.
        msgspec.structs.force_setattr(self, "weight", int(self.weight))
        msgspec.structs.force_setattr(self, "endpoint", self.endpoint or "")

    def _error(self, what: str, expected: str) -> ConfigError:
        return ConfigError(f"service {self.service!r}: {what}", hint=expected)


# These check types too, because callers may be untyped, and no member could decode a value of another type.


def _is_label(name: object) -> bool:
    return isinstance(name, str) and _LABEL.fullmatch(name) is not None


def _is_value(value: object) -> bool:
    return isinstance(value, str) and len(value) <= _VALUE_CHARACTERS_MAX


def _is_weight(weight: object) -> bool:
    return isinstance(weight, int) and 1 <= weight <= _WEIGHT_MAX


def _is_endpoint(text: str) -> bool:
    from urllib.parse import urlsplit

    try:
        address = urlsplit(f"//{text}")
        return bool(address.hostname and address.port) and address.netloc == text and "@" not in text
    except ValueError:  # the port is invalid
        return False
