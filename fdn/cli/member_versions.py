"""The members' fdn versions, and the state of a rolling upgrade."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from fdn.runtime.membership.version_gate import version_key

__all__ = ("confirmed_version", "listed_versions", "upgrade_status")

_LIVING: Final = ("alive", "suspect")


def _names_by_version(members: Iterable[Mapping[str, Any]]) -> dict[str, list[str]]:
    """Return the names of the living members for each known version."""
    found: dict[str, list[str]] = {}
    for member in members:
        if member["status"] in _LIVING and member["version"]:
            found.setdefault(member["version"], []).append(member["name"])
    return dict(sorted(found.items()))


def confirmed_version(members: Iterable[Mapping[str, Any]]) -> str:
    """Return the confirmed version: the oldest fdn that must be able to read the cluster's stores.

    It is the highest confirmed version that a live member gossips, or else the oldest version that is running.
    """
    living = [it for it in members if it["status"] in _LIVING]
    stated = max((str((it.get("standing") or {}).get("confirmed", "")) for it in living), key=version_key, default="")
    return stated or min((it["version"] for it in living if it["version"]), key=version_key, default="")


def upgrade_status(members: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the state of an upgrade, and the members by version."""
    versions, confirmed = _names_by_version(members), confirmed_version(members)
    state = "mixed" if len(versions) > 1 else "confirmed" if confirmed in versions else "unconfirmed"
    return {"state": state, "confirmed": confirmed, "versions": versions}


def listed_versions(found: dict[str, Any]) -> str:
    """Describe which members run which version."""
    return "; ".join(f"fdn {version} on {', '.join(names)}" for version, names in found["versions"].items())
