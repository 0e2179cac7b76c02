"""Makes PyYAML write fdn's subclasses of `int`, `dict`, `list` and `tuple` as their plain values.

PyYAML chooses a representer by the exact class, so each subclass needs its own.
"""

from typing import Any

from fdn.values.imported_modules import imported

__all__ = ("represent_as_plain",)


def represent_as_plain(kind: type, plain: type) -> None:
    """Register a representer for `kind`, if the program has imported PyYAML."""
    module = imported("yaml.representer")
    if module is not None and kind not in module.SafeRepresenter.yaml_representers:
        _register(module.SafeRepresenter, kind, plain)


def _register(representer: Any, kind: type, plain: type) -> None:
    for subclass in representer.__subclasses__():  # a subclass may have its own copy of the table
        _register(subclass, kind, plain)
    if "yaml_representers" in vars(representer):
        representer.yaml_representers.setdefault(kind, lambda dumper, value: dumper.represent_data(plain(value)))
