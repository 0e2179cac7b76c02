"""Makes PyYAML write fdn's subclasses of `int`, `dict`, `list` and `tuple` as their plain values.

PyYAML chooses a representer by the exact class. fdn does not import PyYAML, and registers when a program does.
"""

import sys
from collections.abc import Mapping
from typing import Any

__all__ = ("dump_as_plain",)


def dump_as_plain(plain_types: Mapping[type, type]) -> None:
    """Register each class with its plain type, now or when the program imports `yaml`."""
    if hasattr(sys.modules.get("yaml.representer"), "Representer"):
        _register(sys.modules["yaml.representer"].SafeRepresenter, plain_types)
    else:
        sys.meta_path.insert(0, _ImportWatch(plain_types))


class _ImportWatch:
    """A finder that finds nothing. `yaml/__init__.py` imports `yaml.cyaml` after its representers."""

    def __init__(self, plain_types: Mapping[type, type]) -> None:
        self._plain_types = plain_types

    def find_spec(self, name: str, *_: object) -> None:
        if name == "yaml.cyaml" and (module := sys.modules.get("yaml.representer")) is not None:
            _register(module.SafeRepresenter, self._plain_types)


def _register(representer: Any, plain_types: Mapping[type, type]) -> None:
    def represent(dumper: Any, value: object) -> Any:
        return dumper.represent_data(plain_types[type(value)](value))

    for kind in plain_types if "yaml_representers" in vars(representer) else ():
        representer.yaml_representers.setdefault(kind, represent)
    for subclass in representer.__subclasses__():  # some have a copy of the table
        _register(subclass, plain_types)
