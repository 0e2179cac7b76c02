"""Loads an app by name: `shop.app:app` is the attribute `app` of the module `shop.app`."""

import importlib
import importlib.util
import logging
import os
import sys
import types
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from fdn.app import App
from fdn.errors import BadRequest, Error
from fdn.runner.django_imports import import_web_modules
from fdn.values.exception_reports import summary_of

__all__ = ("load_app", "load_apps", "source_folders")

_log = logging.getLogger(__name__)
_NAME_HINT = "expected MODULE:APP: shop:app is `app = fdn.App()` in shop.py"
# Files whose frames mean nothing to the app's author: this module and the import machinery.
_LOADER_FILES: Final = (
    __file__,
    importlib.__file__,
    "<frozen importlib._bootstrap>",
    "<frozen importlib._bootstrap_external>",
)


def load_app(name: str) -> App:
    """Return the app that `module:attribute` names. As with `python -m`, the current directory is searched too.

    The attribute may also be a factory: a function without arguments that returns an app.

    Raises:
        BadRequest: There is no such app. The message says what was found instead.
        Error: The module or the factory raised an exception. The log has its traceback.
    """
    module_name, attribute = _split(name)
    cwd = _add_cwd_to_path()
    module = _run_user_code(f"{module_name} cannot be imported", lambda: _import_app_module(name, module_name, cwd))
    found: Any = module
    for part in attribute.split("."):
        found = getattr(found, part, None)
    if callable(found) and not isinstance(found, type):
        factory = found
        found = _run_user_code(f"{name} failed", lambda: _call_factory(name, factory))
    if isinstance(found, App):
        return _finish_imports(found)
    there = [key for key, value in vars(module).items() if isinstance(value, App)]
    what = "nothing of that name" if found is None else f"{type(found).__name__}, not an fdn.App"
    raise BadRequest(
        f'"{name}": {module_name} holds {what}',
        hint=f"it has {', '.join(there)}" if there else "it has no fdn.App",
    )


def load_apps(module_name: str) -> list[App]:
    """Return every app that a module holds in a global variable. It raises what `load_app` raises."""
    cwd = _add_cwd_to_path()
    module = _run_user_code(
        f"{module_name} cannot be imported", lambda: _import_app_module(module_name, module_name, cwd)
    )
    return [*dict.fromkeys(_finish_imports(value) for value in [*vars(module).values()] if isinstance(value, App))]


def source_folders(names: Sequence[str]) -> list[Path]:
    """Return the source folders of these apps: a package's folder, or the folder that holds a single module.

    No code of the apps is run.

    Raises:
        BadRequest: A module is not found, or has no source.
    """
    cwd = _add_cwd_to_path()
    folders = []
    for name in names:
        module = _split(name)[0]
        # The source of `fdn.django:worker` is the project, whose apps lie beside the top package of its settings.
        project = os.environ.get("DJANGO_SETTINGS_MODULE") if module == "fdn.django" else None
        top = (project or module).partition(".")[0]
        try:
            spec = importlib.util.find_spec(top)
        except ValueError:  # an imported module without `__spec__`
            spec = None
        if spec is not None and spec.origin is None:  # a folder without `__init__.py`
            portions = [Path(it).resolve() for it in spec.submodule_search_locations or ()]
            folders += [it.parent if project else it for it in portions]
            continue
        if spec is None or not spec.has_location or spec.origin is None:
            near = _closest_module(top)
            raise BadRequest(
                f'there is no source of "{top}" for "{name}"',
                hint=f'did you mean "{near}"?' if near else f"fdn searches {cwd} and sys.path",
            )
        folder = Path(spec.origin).resolve().parent
        folders.append(folder.parent if project and spec.submodule_search_locations else folder)
    # A folder inside another of these folders is left out.
    return sorted({folder for folder in folders if not any(other in folder.parents for other in folders)})


def _finish_imports(app: App) -> App:
    """Import the app's task declarations and any Django web modules, and return the app."""
    _run_user_code(f"the tasks of the app {app.name!r} cannot be imported", app._import_declarations)
    import_web_modules()
    return app


def _split(name: str) -> tuple[str, str]:
    module, colon, attribute = name.partition(":")
    if not (colon and module and attribute) or "/" in module or module.endswith(".py") or module.startswith("."):
        meant = f"{_dotted(module)}:{attribute or 'app'}"
        raise BadRequest(
            f'"{name}" names no app', hint=f'{_NAME_HINT}; did you mean "{meant}"?' if module else _NAME_HINT
        )
    return module, attribute


def _dotted(path: str) -> str:
    """Return the module name that corresponds to a file path."""
    parts = path.removesuffix(".py").split("/")
    return ".".join(part for part in parts if part.strip("."))


def _import_app_module(name: str, module_name: str, cwd: str) -> types.ModuleType:
    try:
        return importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        # The test is whether the missing module is `module_name` itself, or one of its parent packages.
        if error.name is None or not f"{module_name}.".startswith(f"{error.name}."):
            raise  # the module exists, but one of its own imports is missing; the traceback shows where
        near = _closest_module(error.name)
        raise BadRequest(
            f'there is no module "{error.name}" for "{name}"',
            hint=f'did you mean "{near}"?' if near else f"fdn searches {cwd} and sys.path",
        ) from None


def _run_user_code(failed: str, function: Callable[[], Any]) -> Any:
    """Run the app's own code, and report an exception with its location in the app.

    An `fdn.Error` gets a note with the file and line. Any other exception is logged, and becomes an `fdn.Error` whose
    message begins with `failed`.
    """
    try:
        return function()
    except Exception as error:
        entry = error.__traceback__
        while entry is not None and entry.tb_frame.f_code.co_filename in _LOADER_FILES:
            entry = entry.tb_next
        if isinstance(error, Error):
            if entry is not None:  # for example an invalid service name
                error.add_note(f"in {entry.tb_frame.f_code.co_filename}, line {entry.tb_lineno}")
            raise
        _log.error("%s", failed, exc_info=error.with_traceback(entry))
        raise Error(f"{failed}: {summary_of(error)}", hint="the log shows its traceback") from error


def _add_cwd_to_path() -> str:
    """Put the current directory on `sys.path`, and return it."""
    cwd = os.getcwd()
    if cwd not in sys.path:
        sys.path.insert(0, cwd)
    return cwd


def _call_factory(name: str, factory: Any) -> object:
    try:
        return factory()
    except TypeError as error:
        if error.__traceback__ is not None and error.__traceback__.tb_next is not None:
            raise  # raised inside the factory; the traceback shows where
        raise BadRequest(
            f'"{name}" cannot be called: {error}', hint="expected an fdn.App, or a function without arguments"
        ) from None


def _closest_module(name: str) -> str:
    """Return the existing module whose name is closest to a missing one; empty if none is close."""
    parent, _, last = name.rpartition(".")
    if parent:
        parent_module = sys.modules.get(parent)
        paths = list(getattr(parent_module, "__path__", ()))
    else:
        paths = [os.getcwd()]
    import difflib  # imported late, because only an error needs them
    import pkgutil

    there = [module.name for module in pkgutil.iter_modules(paths)]
    near = difflib.get_close_matches(last, there, n=1, cutoff=0.6)
    return f"{parent}.{near[0]}" if near and parent else near[0] if near else ""
