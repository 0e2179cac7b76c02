"""Makes a Django worker import what the web process imports. It imports no Django into other programs.

`django.setup()` imports the models. A web process also imports its middleware, views and template tags, and those
modules may connect signal receivers or declare tasks. Without them a task would behave differently, so a node
refuses to start after a failed import.
"""

import functools
from collections.abc import Callable
from typing import Final

from fdn.errors import ConfigError
from fdn.parts import resolve
from fdn.values.exception_reports import summary_of
from fdn.values.imported_modules import imported

__all__ = ("check_web_imports", "import_web_modules", "web_imports")

web_imports: Final[dict[str, str]] = {}  # the error text of each attempted import; empty after a success


def import_web_modules() -> None:
    """Try each import once, if the program has set Django up."""
    if web_imports or (registry := imported("django.apps")) is None or not registry.apps.ready:
        return
    settings = resolve("django.conf:settings")
    for path in settings.MIDDLEWARE or ():
        _try(f"the middleware {path}", functools.partial(resolve("django.utils.module_loading:import_string"), path))
    if getattr(settings, "ROOT_URLCONF", None):
        _try("ROOT_URLCONF", lambda: resolve("django.urls:get_resolver")().url_patterns)
    _try("the template tags", lambda: resolve("django.template:engines").all())


def check_web_imports() -> None:
    """Raise `ConfigError` for the first import that has failed."""
    for place, failure in web_imports.items():
        if failure:
            hint = "install the web process's packages on this machine, or give the worker settings without that module"
            raise ConfigError(f"the node cannot load {place} of the Django project: {failure}", hint=hint)


def _try(place: str, load: Callable[[], object]) -> None:
    web_imports[place] = ""
    try:
        load()
    except (Exception, SystemExit) as error:
        web_imports[place] = f"the import has raised {summary_of(error)}"
