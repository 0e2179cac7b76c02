"""Import aliases for the module names of earlier releases. `fdn._old_names` lists them.

An alias is an empty module that forwards attribute look-ups and assignments. So the old and the new name give the same
classes, and a program that patches the old module changes the new one. The finder is last in `sys.meta_path`, so a
real module of the same name hides the alias.
"""

import importlib
import os
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType


class AliasLoader:
    """The import loader that creates the alias of a moved module."""

    def spec_of(self, name: str) -> ModuleSpec | None:
        """Return the spec of an alias, or None if no release has had a module of this name."""
        parent = name.rpartition(".")[0]
        below_alias = "__alias_of__" in getattr(sys.modules.get(parent), "__dict__", ())
        if not below_alias and not name.startswith("fdn."):
            return None
        from importlib.util import find_spec

        from fdn._old_names import MODULES

        if not below_alias and name not in MODULES:
            return None
        if (current := find_spec(_current_name(name))) is None:
            return None
        is_package = current.submodule_search_locations is not None
        # `AliasLoader` has no base class, because importlib.abc is slow to import.
        spec = ModuleSpec(name, self, origin=current.origin, is_package=is_package)  # type: ignore[arg-type]
        spec.has_location = current.has_location  # debuggers run `-m NAME` only if they find its file
        return spec

    def get_code(self, name: str) -> CodeType:
        """Return the program that `python -m NAME` runs."""
        return compile(f"__import__('runpy').run_module({_current_name(name)!r}, run_name='__main__')", name, "exec")

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        for name in ("__file__", "__cached__"):  # a scan of `sys.modules` must find each file only once
            vars(module).pop(name, None)
        _forward(module)


class _AliasModule(ModuleType):
    """The class of an alias, which passes assignments on to the current module.

    `del` restores the value that the assignments replaced, because mock and pytest undo a patch in that way.
    """

    def __setattr__(self, name: str, value: object) -> None:
        # The import system sets the alias's own special names, and its submodules.
        is_submodule = isinstance(value, ModuleType) and value.__name__ == f"{self.__name__}.{name}"
        if name.startswith("__") or is_submodule or not hasattr(*self._current(name)):
            super().__setattr__(name, value)
        else:
            vars(self)["__replaced__"].setdefault(name, getattr(*self._current(name)))
            setattr(*self._current(name), value)

    def __delattr__(self, name: str) -> None:
        if name in (replaced := vars(self)["__replaced__"]):
            setattr(*self._current(name), replaced.pop(name))
        else:
            super().__delattr__(name)

    def _current(self, name: str) -> tuple[ModuleType, str]:
        """Return the current module, and the current name of an attribute."""
        from fdn._old_names import CLASSES

        return sys.modules[vars(self)["__alias_of__"]], CLASSES.get(self.__name__, {}).get(name, name)


def forward_public(name: str) -> None:
    """Make the public module `name` an alias. Its file only declares the names for type checkers."""
    _forward(sys.modules[name])


def forward_top_level(name: str) -> None:
    """Make the top-level package `name` an alias, unless the user has a folder of that name.

    Python prefers an installed package to a folder without `__init__.py`, even if the folder comes first in `sys.path`.
    """
    folders = [
        folder
        for folder in (os.path.abspath(os.path.join(entry, name)) for entry in sys.path)
        if os.path.isdir(folder) and not os.path.exists(os.path.join(folder, "__init__.py"))
    ]
    _forward(sys.modules[name])
    sys.modules[name].__path__ = folders


def _current_name(name: str) -> str:
    """Return the current name of a moved module, or of a submodule of a moved package."""
    from fdn._old_names import MODULES

    if name in MODULES:
        return MODULES[name]
    parent, _, last = name.rpartition(".")
    return f"{_current_name(parent)}.{last}"


def _forward(alias: ModuleType) -> None:
    """Make `alias` forward to the current module, and translate renamed classes."""
    from fdn._old_names import CLASSES

    target = importlib.import_module(_current_name(alias.__name__))
    renamed = CLASSES.get(alias.__name__, {})

    def look_up(name: str) -> object:
        value = getattr(target, renamed.get(name, name))
        if isinstance(value, ModuleType) and value.__name__ == f"{target.__name__}.{name}":
            return importlib.import_module(f"{alias.__name__}.{name}")  # the submodule's alias, or the user's module
        return value

    vars(alias).update(
        __alias_of__=target.__name__,
        __all__=(*target.__all__, *renamed),
        __dir__=lambda: [*dir(target), *renamed],
        __doc__=target.__doc__,
        __getattr__=look_up,
        __replaced__={},
    )
    alias.__class__ = _AliasModule
