"""The subjects that were removed from a stream. Pure.

A stream's record lists them for two purposes:

- Their stored events stay readable, also after another stream has taken the subject.
- A node's declaration removes a subject only for as long as that node runs. If an older release starts once during a
  rollout, the running nodes add their subject again when its node has gone.
"""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.services.log.records import LogMetadata, WithdrawnSubject
from fdn.values.wildcards import overlap

if TYPE_CHECKING:
    from fdn.runtime.membership.view import View

__all__ = ("is_abandoned", "may_hold_former", "with_subjects", "with_withdrawals")

_WITHDRAWN_MAX: Final = 64


def with_withdrawals(
    former: LogMetadata, row: LogMetadata, now: float, node: str = "", generation: int = 0
) -> LogMetadata:
    """Return `row`, the successor of `former`, with an up-to-date list of withdrawn subjects."""
    removed = (WithdrawnSubject(it, now, node, generation) for it in former.policy.subjects)
    withdrawn = tuple(it for it in (*former.withdrawn, *removed) if it.subject not in row.policy.subjects)
    return msgspec.structs.replace(row, withdrawn=withdrawn[-_WITHDRAWN_MAX:])


def with_subjects(row: LogMetadata, subjects: Collection[str], by_app: Mapping[str, Collection[str]]) -> LogMetadata:
    """Return a record that stores `subjects` again. Each belongs to those apps in `by_app` that declare it."""
    apps = tuple(
        msgspec.structs.replace(
            it, subjects=tuple(sorted({*it.subjects, *set(by_app.get(it.app, ())) & set(subjects)}))
        )
        for it in row.apps
    )
    policy = msgspec.structs.replace(row.policy, subjects=tuple(sorted({*row.policy.subjects, *subjects})))
    withdrawn = tuple(it for it in row.withdrawn if it.subject not in subjects)
    return row.next_version(policy=policy, apps=apps, withdrawn=withdrawn)


def is_abandoned(withdrawn: WithdrawnSubject, view: "View") -> bool:
    """Return whether the node that has removed a subject is known to have stopped."""
    member = view.members.get(withdrawn.node)
    return member is not None and member.generation >= withdrawn.generation and member.status in ("dead", "left")


def may_hold_former(row: LogMetadata, pattern: str, now: float) -> bool:
    """Return whether a stream may still hold events of `pattern` under a withdrawn subject."""
    keep_s = row.policy.keep
    return any(overlap(pattern, it.subject) and (not keep_s or now <= it.at + keep_s) for it in row.withdrawn)
