"""The members' fdn versions: the state of a rolling upgrade, and warnings about members that are too old.

Tables and `fdn doctor` show the versions. A command that an old member would ignore prints a warning.
"""

import contextlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import click

from fdn.cli.output import note
from fdn.errors import Error
from fdn.runtime.membership.view import FIRST_VERSION, version_key

__all__ = (
    "confirmed_version",
    "listed_versions",
    "names_by_version",
    "upgrade_status",
    "warn_of_old_members",
    "warned_members",
)

_LIVING: Final = ("alive", "suspect")
_WARNED: Final = "fdn.old_members"
# By command: what a member does if it runs commit 30fc6cd, the first build of 0.1.0.
_IGNORED_BY_30FC6CD: Final = {
    "stream": "acknowledges published events and stores none",
    "config": "applies no live configuration, and shows its stored secrets to every reader of `fdn kv`",
    "alerts": "reports no symptoms to the alerts",
}
# By command: what a member does if it runs any build of 0.1.0.
_IGNORED_BY_0_1: Final = {
    "stream purge": "keeps the purged events' ids and retries while it leads the stream",
    "retire": "takes no eventual data over, and does not move the streams that it leads",
}


def names_by_version(members: Iterable[Mapping[str, Any]]) -> dict[str, list[str]]:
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


def warn_of_old_members(members: Callable[[], Iterable[Mapping[str, Any]]]) -> None:
    """Warn about each member whose release ignores the running command. Warn at most once per run."""
    context = click.get_current_context(silent=True)
    words, parent = list[str](), context
    while parent is not None and parent.parent is not None:
        words, parent = [parent.command.name or "", *words], parent.parent
    first, both = "".join(words[:1]), " ".join(words[:2])
    ignored = _IGNORED_BY_0_1.get(both) or _IGNORED_BY_0_1.get(first)
    if context is None or _WARNED in context.meta or not (ignored or first in _IGNORED_BY_30FC6CD):
        return
    context.meta[_WARNED] = []
    with contextlib.suppress(Error):  # the command itself reports an unresponsive node
        for it in members():
            is_30fc6cd = it.get("pid") is None  # only that release gossips no process id
            consequence = (is_30fc6cd and _IGNORED_BY_30FC6CD.get(first)) or ignored
            if consequence and it["status"] in _LIVING and it["version"] == FIRST_VERSION:
                context.meta[_WARNED].append(it["name"])
                note(f"warning: {it['name']} runs an older fdn {FIRST_VERSION}, which {consequence}; upgrade it")


def warned_members() -> list[str]:
    """Return the names that `warn_of_old_members` has printed during the running command."""
    names: list[str] = click.get_current_context().meta.get(_WARNED, [])
    return names


def upgrade_status(members: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the state of an upgrade, and the members by version."""
    versions, confirmed = names_by_version(members), confirmed_version(members)
    state = "mixed" if len(versions) > 1 else "confirmed" if confirmed in versions else "unconfirmed"
    return {"state": state, "confirmed": confirmed, "versions": versions}


def listed_versions(found: dict[str, Any]) -> str:
    """Describe which members run which version."""
    return "; ".join(f"fdn {version} on {', '.join(names)}" for version, names in found["versions"].items())
