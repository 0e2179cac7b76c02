"""Makes PyYAML write fdn's subclasses of `int`, `dict`, `list` and `tuple` as their plain values.

PyYAML chooses a representer by the exact class, so each subclass needs its own. fdn does not import PyYAML: it
registers the representers when the program imports it.
"""

from collections.abc import Mapping
from typing import Any

from fdn.values.imported_modules import imported
from fdn.values.process_hooks import ProcessHooks

__all__ = ("PlainYaml",)


class PlainYaml:
    """Registers each class with its plain type. As an import finder, it only notices the import of PyYAML."""

    def __init__(self, plain_types: Mapping[type, type]) -> None:
        self._plain_types = plain_types
        self._is_wanted = False
        self._hooks = ProcessHooks()

    def register(self) -> None:
        """Register the classes now, or when the program imports `yaml`. Call it for each new instance."""
        if not self._is_wanted:
            self._hooks.add_finder(self)
            self._register_if_imported()
            self._is_wanted = True

    def find_spec(self, name: str, *_: object) -> None:
        if name == "yaml.cyaml":  # `yaml/__init__.py` imports it after its representers
            self._register_if_imported()

    def _register_if_imported(self) -> None:
        if (module := imported("yaml.representer")) is not None:
            _register(module.SafeRepresenter, self._plain_types)
            self._hooks.release()


def _register(representer: Any, plain_types: Mapping[type, type]) -> None:
    """Add a representer for each class in `plain_types` to `representer` and to all its subclasses."""

    def represent(dumper: Any, value: object) -> Any:
        return dumper.represent_data(plain_types[type(value)](value))

    for kind in plain_types if "yaml_representers" in vars(representer) else ():
        representer.yaml_representers.setdefault(kind, represent)
    for subclass in representer.__subclasses__():  # a subclass may have its own copy of the table
        _register(subclass, plain_types)
