"""Merging of the declarations of several apps that share one stream. Pure.

A stream's metadata record stores each app's last declaration. A new declaration changes only the values that its app
states, or has stated before. This is a three-way merge of the former declaration, the new one and the stored policy:

- A subject or option that the app states is stored.
- A subject that the app no longer states is removed, unless another app states it.
- An option that the app no longer states falls back to another app's value, or else to the default. It stays if the
  stored value is not the app's former one.

An older node or a restore drops the stored declarations. The stored values then belong to no app, so a lost declaration
never removes a subject or lowers a limit.
"""

import dataclasses
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from fdn.services.log.records import AppDeclaration, LogMetadata, StreamPolicy
from fdn.settings.streams import StreamSettings

__all__ = ("ReplacedValue", "policy_of", "replaced_values", "with_declaration")

_APPS_MAX: Final = 32  # declarations stored for one stream; the oldest is dropped first


class ReplacedValue(NamedTuple):
    """A stored value that a declaration replaces, although its app has not set that value."""

    detail: str
    is_new_conflict: bool = False  # whether a changed declaration contradicts another app


def policy_of(settings: StreamSettings) -> StreamPolicy:
    """Return the stored form of a stream's settings."""
    return StreamPolicy(**dataclasses.asdict(settings) | {"subjects": tuple(sorted(set(settings.subjects)))})


_DEFAULTS: Final = policy_of(StreamSettings())


def with_declaration(row: LogMetadata, new: AppDeclaration) -> LogMetadata:
    """Return a stream's record with a declaration merged in. The record's version is unchanged."""
    former, others = _split_declarations(row, new.app)
    withdrawn = set(former.subjects).difference(*(it.subjects for it in others))
    subjects = set(row.policy.subjects) - withdrawn | set(new.subjects)
    values = msgspec.structs.asdict(row.policy)
    of_others = dict(option for it in others for option in it.options)
    for key, value in former.options:
        if values.get(key) == value:
            values[key] = of_others.get(key, getattr(_DEFAULTS, key))
    values.update(new.options, subjects=tuple(sorted(subjects)))
    apps = row.apps if new == former else (*others, new)[-_APPS_MAX:]
    return msgspec.structs.replace(row, policy=StreamPolicy(**values), apps=apps)


def replaced_values(row: LogMetadata, new: AppDeclaration) -> Iterator[ReplacedValue]:
    """Yield the decisions of other apps and of operators that a declaration undoes."""
    former, others = _split_declarations(row, new.app)
    if removed := set(former.subjects).intersection(new.subjects).difference(row.policy.subjects):
        yield ReplacedValue(f"it brings back the removed subjects {', '.join(sorted(removed))}")
    for key, value in new.options:
        if (stored := getattr(row.policy, key)) == value:
            continue
        detail = f"{key}={value} replaces {key}={stored}"
        if rivals := [it.app for it in others if (key, stored) in it.options]:
            yield ReplacedValue(f"{detail} of the app {rivals[-1]}", (key, value) not in former.options)
        elif stored != dict(former.options).get(key, getattr(_DEFAULTS, key)):
            yield ReplacedValue(detail)


def _split_declarations(row: LogMetadata, app: str) -> tuple[AppDeclaration, list[AppDeclaration]]:
    """Return an app's former declaration, and those of the other apps."""
    records = {it.app: it for it in row.apps}
    return records.pop(app, AppDeclaration(app)), list(records.values())
