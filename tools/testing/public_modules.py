"""The one list of public modules. The API reference prints it, and the programs of stored data are held to it."""

from typing import Final

__all__ = ("PUBLIC_MODULES", "is_public")

# Each module, and what it offers. `.*` includes the modules inside a package.
PUBLIC_MODULES: Final = {
    "fdn": "nodes, clients, apps, their handles and the errors",
    "fdn.cli": "`main`, the entry point of the command line",
    "fdn.cli.root": "`root`, the click group of all commands",
    "fdn.config_file": "`load`, which builds settings from flags, the environment and files",
    "fdn.django.*": "the backend for Django's tasks, and its outbox",
    "fdn.errors": "the exceptions",
    "fdn.foundation.*": "the API of Foundation 1.x",
    "fdn.own_process": "`settle_process`, which tunes a process that only runs a node",
    "fdn.settings": "the sections of `fdn.Settings`",
    "fdn.sqlalchemy": "the outbox for SQLAlchemy",
    "fdn.sync": "the blocking node and client",
    "fdn.testing": "test clusters, virtual time and faults",
    "fdn.types": "the classes that fdn returns, for annotations",
}


def is_public(module: str) -> bool:
    """Return whether programs may import a module."""
    packages = tuple(name.removesuffix("*") for name in PUBLIC_MODULES if name.endswith("*"))
    return module in PUBLIC_MODULES or f"{module}.".startswith(packages)
