"""The digests in the histories that earlier releases have stored. Pure.

A history cannot be converted, because a digest needs the live value, which only the workflow's code has.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from fdn.messages.post_decode import FILLED
from fdn.migrations.dataclass_defaults import filled_defaults, legacy_variants
from fdn.services.tasks.records import WorkflowRow

__all__ = ("key_and_alias", "legacy_arguments")


def key_and_alias(head: WorkflowRow, full: str, bare: str) -> tuple[str, str]:
    """Return the digest for a call's key, and the other digest.

    The keys have the full digest if the workflow was stored before its cluster confirmed 0.3.0. A leader of 0.6.0 still
    stores such workflows in a cluster that has never confirmed an upgrade.
    """
    return (bare, full) if head.has_bare_keys else (full, bare)


def legacy_arguments(arguments: Any, count_max: int) -> Iterator[Any]:
    """Yield the forms that release 7d94a01a may have given to the plain arguments of a call for their digest."""
    return legacy_variants(arguments, filled_defaults([*FILLED], msgspec.to_builtins), count_max)
