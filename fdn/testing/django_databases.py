"""Gives the processes of a `ProcessCluster` the databases of the running Django test. It imports no Django.

Django's test runner renames the databases only in its own process. So the cluster's processes get a generated settings
module, which wraps that of the project. It reaches every app and every worker process, before their first query.
"""

import inspect
import os
from pathlib import Path
from typing import Any, Final

from fdn.values.imported_modules import imported

__all__ = ("use_test_databases",)

_VARIABLE: Final = "DJANGO_SETTINGS_MODULE"
_MODULE: Final = "fdn_test_settings"
_ADDRESS_KEYS: Final = ("NAME", "HOST", "PORT", "USER", "PASSWORD")
_FORBIDDEN: Final = "not_in_the_databases_of_the_test"  # the driver's error shows this name
_SOURCE: Final = """\
import {project} as project

globals().update((name, getattr(project, name)) for name in dir(project) if name.isupper())
for alias, address in {databases!r}.items():
    DATABASES[alias] = {{**DATABASES.get(alias, {{}}), **address}}
# Without an address, a task enqueues on its own node, and not in the project's real cluster.
for backend in globals().get("TASKS", {{}}).values():
    backend.get("OPTIONS", {{}}).pop("JOIN", None)
"""


def use_test_databases(environment: dict[str, str], folder: Path) -> None:
    """Write the settings module into `folder`, and select it in `environment`.

    Nothing changes outside a Django test, or if `environment` names other settings than those of the test.
    """
    is_testing = hasattr(imported("django.core.mail"), "outbox")  # Django's documented mark of a test environment
    project = os.environ.get(_VARIABLE)
    if not is_testing or not project or environment.get(_VARIABLE) not in (project, _MODULE):
        return
    connections = imported("django.db").connections.all()
    databases = {it.alias: _address_of(it) for it in connections if it.settings_dict["NAME"]}
    folder.mkdir(exist_ok=True)
    # A node may be importing the module, so it is replaced atomically.
    (folder / "new").write_text(_SOURCE.format(project=project, databases=databases))
    (folder / "new").replace(folder / f"{_MODULE}.py")
    environment[_VARIABLE] = _MODULE
    if str(folder) not in (path := environment.get("PYTHONPATH", "").split(os.pathsep)):
        environment["PYTHONPATH"] = os.pathsep.join([*path, str(folder)])


def _address_of(connection: Any) -> dict[str, Any]:
    given = {key: connection.settings_dict[key] for key in _ADDRESS_KEYS}
    address = {key: it if isinstance(it, int | None) else str(it) for key, it in given.items()}
    # Django replaces `cursor` where a test may not query. Such an alias may still name the real database.
    if not inspect.ismethod(connection.cursor):
        address["NAME"] = _FORBIDDEN
    elif connection.vendor == "sqlite" and os.path.exists(given["NAME"]):
        address["NAME"] = os.path.abspath(given["NAME"])  # the nodes have another working directory
    return address
