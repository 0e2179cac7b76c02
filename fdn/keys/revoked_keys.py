"""Keeps revoked keys and rights revoked, when copies of the authorised set meet. Pure.

A *revocation* takes access away: it removes a key or an allow rule, or adds a deny rule. Its line names it. A copy of
the set lists its unpushed revocations, so that another copy of the same revision cannot undo them. A set that lists a
revocation and does not obey it has *taken it back* on purpose.

`fdn.keys.keyring` puts a set into force, and `fdn.assembly.access_control` then has the open connections checked.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from fdn.errors import Conflict
from fdn.keys.authorized import Authorized, Line, described, is_denial
from fdn.values.text import first_names

__all__ = ("describe_undone", "keeping", "revocations_by_member", "revocations_in", "undoing_error", "undone_by")

_NAMES_SHOWN: Final = 5


def revocations_in(copy: Authorized, earlier: Authorized | None = None) -> list[Line]:
    """Return a copy's unpushed revocations in force, and all others that lead from an `earlier` set to the copy."""
    lines = [*copy.unpushed]
    if earlier is not None:
        candidates: list[Line] = [*earlier.entries, *earlier.rules.all, *copy.rules.all]
        lines += [it for it in candidates if not earlier.obeys(it)]
    return [it for it in dict.fromkeys(lines) if copy.obeys(it)]


def revocations_by_member(in_force: Mapping[str, Authorized], stored: Authorized | None) -> dict[Line, list[str]]:
    """Return each unpushed revocation, with the names of the members on which it is in force."""
    names: dict[Line, list[str]] = {}
    for name, theirs in in_force.items():
        for revocation in revocations_in(theirs, stored):
            names.setdefault(revocation, []).append(name)
    return names


def undone_by(copy: Authorized, revocations: Iterable[Line]) -> list[Line]:
    """Return the revocations that a copy neither obeys nor has taken back."""
    known = set(copy.unpushed)
    return [it for it in revocations if it not in known and not copy.obeys(it)]


def keeping(copy: Authorized, revocations: Iterable[Line]) -> Authorized:
    """Return a copy with the revocations that it would undo; the same object if there are none."""
    if not (undone := undone_by(copy, revocations)):
        return copy
    return copy.changed([it for it in undone if is_denial(it)], [it for it in undone if not is_denial(it)])


def describe_undone(pushed: Authorized, by_member: Mapping[Line, list[str]]) -> list[str]:
    """Describe each revocation that a push would undo, with the members on which it is in force."""
    undone = undone_by(pushed, by_member)
    places = (first_names(sorted(by_member[it]), _NAMES_SHOWN) for it in undone)
    return [f"{text} (on {place})" for text, place in zip(described(undone), places, strict=True)]


def undoing_error(revocations: Sequence[str]) -> Conflict:
    """Return the error for a push that would undo the described revocations."""
    return Conflict(
        f"this set would undo revocations that are in force: {first_names(revocations, _NAMES_SHOWN)}",
        hint="fetch them with `fdn keys pull`, and make your change again",
    )
