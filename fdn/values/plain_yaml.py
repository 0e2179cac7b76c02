"""Makes PyYAML write fdn's subclasses of `int`, `dict`, `list` and `tuple` as their plain values.

PyYAML chooses a representer by the exact class, so each subclass needs its own. fdn does not import PyYAML: it
registers the representers when the program imports it.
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
    """An import hook that finds no module, and only notices the import of PyYAML.

    It waits for `yaml.cyaml`, which `yaml/__init__.py` imports after its representers.
    """

    def __init__(self, plain_types: Mapping[type, type]) -> None:
        self._plain_types = plain_types

    def find_spec(self, name: str, *_: object) -> None:
        if name == "yaml.cyaml" and (module := sys.modules.get("yaml.representer")) is not None:
            _register(module.SafeRepresenter, self._plain_types)


def _register(representer: Any, plain_types: Mapping[type, type]) -> None:
    """Add a representer for each class in `plain_types` to `representer` and to all its subclasses."""

    def represent(dumper: Any, value: object) -> Any:
        return dumper.represent_data(plain_types[type(value)](value))

    for kind in plain_types if "yaml_representers" in vars(representer) else ():
        representer.yaml_representers.setdefault(kind, represent)
    for subclass in representer.__subclasses__():  # a subclass may have its own copy of the table
        _register(subclass, plain_types)
