"""Loads an app by name: `shop.app:app` is the attribute `app` of the module `shop.app`."""

import difflib
import importlib
import importlib.util
import logging
import os
import pkgutil
import sys
import types
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.app import App
from fdn.errors import BadRequest, Error
from fdn.runner.django_imports import import_web_modules

__all__ = ("load_app", "load_apps", "source_folders")

_log = logging.getLogger("fdn.loading")
_NAME = "expected MODULE:APP: shop:app is `app = fdn.App()` in shop.py"
# Files whose frames mean nothing to the app's author: this module and the import machinery.
_OURS: Final = (__file__, importlib.__file__, "<frozen importlib._bootstrap>", "<frozen importlib._bootstrap_external>")


def load_app(name: str) -> App:
    """Return the app that `module:attribute` names. As with `python -m`, the current directory is searched too.

    The attribute may also be a factory: a function without arguments that returns an app.

    Raises:
        BadRequest: There is no such app. The message says what was found instead.
        Error: The module or the factory raised an exception. The log has its traceback.
    """
    module_name, attribute = _split(name)
    here = _look_here()
    module = _theirs(f"{module_name} cannot be imported", lambda: _imported(name, module_name, here))
    found: Any = module
    for part in attribute.split("."):
        found = getattr(found, part, None)
    if callable(found) and not isinstance(found, type):
        factory = found
        found = _theirs(f"{name} failed", lambda: _made(name, factory))
    if isinstance(found, App):
        return _completed(found)
    there = [key for key, value in vars(module).items() if isinstance(value, App)]
    what = "nothing of that name" if found is None else f"{type(found).__name__}, not an fdn.App"
    raise BadRequest(
        f'"{name}": {module_name} holds {what}',
        hint=f"it has {', '.join(there)}" if there else "it has no fdn.App",
    )


def load_apps(module_name: str) -> list[App]:
    """Return every app that a module holds in a global variable. It raises what `load_app` raises."""
    here = _look_here()
    module = _theirs(f"{module_name} cannot be imported", lambda: _imported(module_name, module_name, here))
    return [*dict.fromkeys(_completed(value) for value in [*vars(module).values()] if isinstance(value, App))]


def source_folders(names: Sequence[str]) -> list[Path]:
    """Return the source folders of these apps: a package's folder, or the folder that holds a single module.

    No code of the apps is run.

    Raises:
        BadRequest: A module is not found, or has no source.
    """
    here = _look_here()
    folders = []
    for name in names:
        top = _split(name)[0].partition(".")[0]
        try:
            spec = importlib.util.find_spec(top)
        except ValueError:  # an imported module without `__spec__`
            spec = None
        if spec is None or not spec.has_location or spec.origin is None:
            near = _near(top)
            raise BadRequest(
                f'there is no source of "{top}" for "{name}"',
                hint=f'did you mean "{near}"?' if near else f"fdn searches {here} and sys.path",
            )
        folders.append(Path(spec.origin).resolve().parent)
    return sorted({folder for folder in folders if not any(other in folder.parents for other in folders)})


def _completed(app: App) -> App:
    """Import the app's task declarations and any Django web modules, and return the app."""
    _theirs(f"the tasks of the app {app.name!r} cannot be imported", app._import_declarations)
    import_web_modules()
    return app


def _split(name: str) -> tuple[str, str]:
    module, colon, attribute = name.partition(":")
    if not (colon and module and attribute) or "/" in module or module.endswith(".py") or module.startswith("."):
        meant = f"{_dotted(module)}:{attribute or 'app'}"
        raise BadRequest(f'"{name}" names no app', hint=f'{_NAME}; did you mean "{meant}"?' if module else _NAME)
    return module, attribute


def _dotted(path: str) -> str:
    """Return the module name that corresponds to a file path."""
    parts = path.removesuffix(".py").split("/")
    return ".".join(part for part in parts if part.strip("."))


def _imported(name: str, module_name: str, here: str) -> types.ModuleType:
    try:
        return importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module_name}.".startswith(f"{error.name}."):
            raise  # the module exists, but one of its own imports is missing; the traceback shows where
        near = _near(error.name)
        raise BadRequest(
            f'there is no module "{error.name}" for "{name}"',
            hint=f'did you mean "{near}"?' if near else f"fdn searches {here} and sys.path",
        ) from None


def _theirs(failed: str, function: Callable[[], Any]) -> Any:
    """Run the app's own code, and report an exception with its location in the app.

    An `fdn.Error` gets a note with the file and line. Any other exception is logged, and becomes an `fdn.Error`.
    """
    try:
        return function()
    except Exception as error:
        place = error.__traceback__
        while place is not None and place.tb_frame.f_code.co_filename in _OURS:
            place = place.tb_next
        if isinstance(error, Error):
            if place is not None:  # for example an invalid service name
                error.add_note(f"in {place.tb_frame.f_code.co_filename}, line {place.tb_lineno}")
            raise
        _log.error("%s", failed, exc_info=error.with_traceback(place))
        raise Error(f"{failed}: {type(error).__name__}: {error}", hint="the log shows its traceback") from error


def _look_here() -> str:
    """Put the current directory on `sys.path`, and return it."""
    here = os.getcwd()
    if here not in sys.path:
        sys.path.insert(0, here)
    return here


def _made(name: str, factory: Any) -> object:
    try:
        return factory()
    except TypeError as error:
        if error.__traceback__ is not None and error.__traceback__.tb_next is not None:
            raise  # raised inside the factory; the traceback shows where
        raise BadRequest(
            f'"{name}" cannot be called: {error}', hint="expected an fdn.App, or a function without arguments"
        ) from None


def _near(name: str) -> str:
    """Return the existing module whose name is closest to a missing one; empty if none is close."""
    parent, _, last = name.rpartition(".")
    if parent:
        parent_module = sys.modules.get(parent)
        paths = list(getattr(parent_module, "__path__", ()))
    else:
        paths = [os.getcwd()]
    there = [module.name for module in pkgutil.iter_modules(paths)]
    near = difflib.get_close_matches(last, there, n=1, cutoff=0.6)
    return f"{parent}.{near[0]}" if near and parent else near[0] if near else ""
