"""Merging of the declarations of several apps that share one stream. Pure.

A stream's metadata record stores each app's last declaration. The nodes' settings count as one further app. A new
declaration is merged into the stored policy:

- A subject that the app states is stored.
- A subject that the app no longer states is removed, unless another app states it.
- An option that the app omits keeps its value. But if the settings drop an option that is stored as they have stated
  it, they state its default once.
- An option that the app states as before keeps its value, which an operator may have changed.
- An option that the app states anew is stored, unless it lowers the stored value. An older release may start at any
  time, and must not remove events.

An older node or a restore drops the stored declarations. The stored subjects then belong to no app, so a lost
declaration never removes one.
"""

import dataclasses
import math
from typing import Final

import msgspec

from fdn.services.log.placement import REPLICAS_DEFAULT
from fdn.services.log.records import AppDeclaration, LogMetadata, StreamPolicy
from fdn.settings.streams import StreamSettings

__all__ = ("SETTINGS_APP", "lowered_options", "policy_of", "with_declaration")

SETTINGS_APP: Final = "[streams]"  # the name under which a stream's record holds the declaration of the settings
_APPS_MAX: Final = 32  # declarations stored for one stream; the oldest is dropped first


def policy_of(settings: StreamSettings) -> StreamPolicy:
    """Return the stored form of a stream's settings."""
    return StreamPolicy(**{**dataclasses.asdict(settings), "subjects": tuple(sorted(set(settings.subjects)))})


def with_declaration(row: LogMetadata, new: AppDeclaration) -> LogMetadata:
    """Return a stream's record with a declaration merged in. The record's version is unchanged."""
    former = next((it for it in row.apps if it.app == new.app), AppDeclaration(new.app))
    others = [it for it in row.apps if it.app != new.app]
    withdrawn = set(former.subjects).difference(*(it.subjects for it in others))
    subjects = set(row.policy.subjects) - withdrawn | set(new.subjects)
    in_force = [key for key, value in former.options if getattr(row.policy, key) == value]
    dropped = set(in_force).difference(dict(new.options)) if new.app == SETTINGS_APP else ()
    changes = {key: getattr(StreamSettings(), key) for key in dropped}
    changes |= (option for option in new.options if option not in former.options)
    policy = msgspec.structs.replace(row.policy, subjects=tuple(sorted(subjects)), **changes)
    apps = row.apps if new == former else (*others, new)[-_APPS_MAX:]
    return msgspec.structs.replace(row, policy=policy, apps=apps)


def lowered_options(stored: StreamPolicy, wanted: StreamPolicy) -> dict[str, float]:
    """Return the stored value of each option that `wanted` would lower."""

    def size(policy: StreamPolicy, key: str) -> float:
        return getattr(policy, key) or (REPLICAS_DEFAULT if key == "copies" else math.inf)

    keys = (it for it in StreamPolicy.__struct_fields__ if it != "subjects")
    return {key: getattr(stored, key) for key in keys if size(wanted, key) < size(stored, key)}
