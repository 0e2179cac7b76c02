"""Tells which members run an older fdn, for the commands that those members would not obey."""

from collections.abc import Iterable, Mapping
from typing import Any

from fdn.runtime.view import FIRST_VERSION

__all__ = ("outdated_names", "version_of")


def version_of(member: Mapping[str, Any]) -> str:
    """Return the version in one row of `fdn.node.members`; empty if it is unknown.

    A node of the first version lists no versions, so its rows only tell its own.
    """
    version: str = member.get("version", FIRST_VERSION if member["me"] else "")
    return version


def outdated_names(members: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the names of the living members that run the first version."""
    return [it["name"] for it in members if it["status"] in ("alive", "suspect") and version_of(it) == FIRST_VERSION]
