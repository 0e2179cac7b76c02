"""Finds the terms of a match that read a label otherwise than their author expects.

Released programs rely on the rules of `fdn.registry.match_expressions`, so each case is a warning.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from fdn.registry.instance import Instance
from fdn.registry.match_expressions import FIELDS, ORDER_OPERATORS, Comparison, Match
from fdn.registry.versions import version_key
from fdn.runtime.membership.view import Member
from fdn.warnings.kinds import Warn
from fdn.warnings.messages import MATCH_DECIMAL_ORDER, MATCH_IGNORES_LABEL, MATCH_IGNORES_TAG

__all__ = ("warn_of_misread_labels",)

# Only a decimal below 1 counts, because a greater one, such as 3.12, is usually a version.
_FRACTION: Final = re.compile(r"0?\.\d+")


def warn_of_misread_labels(
    match: Match, instances: Sequence[Instance], members: Mapping[str, Member], warn: Warn
) -> None:
    """Warn of each term of `match` that misreads the labels of `instances`, or the tags of their nodes."""
    for term in match.comparisons:
        place = f"the match on {term.name}"
        labelled = [it for it in instances if term.name in it.labels]
        if term.name in FIELDS:
            if hidden := next((it for it in labelled if _hides_label(term, it)), None):
                detail = f"it tests the built-in field, and ignores the label {term.name} of {hidden.service}"
                warn(MATCH_IGNORES_LABEL, place, detail)
        elif labelled:
            if value := next((it.labels[term.name] for it in labelled if _misorders(term, it)), None):
                warn(MATCH_DECIMAL_ORDER, place, f"it compares {value} with {term.wanted} as versions, not as numbers")
        elif tagged := next(
            (it for it in instances if it.node in members and term.name in members[it.node].tags), None
        ):
            detail = f"{tagged.service} has no such label, and the tag of its node {tagged.node_name} does not count"
            warn(MATCH_IGNORES_TAG, place, detail)


def _hides_label(term: Comparison, instance: Instance) -> bool:
    """Return whether a term on a built-in field evidently means the instance's label of that name."""
    field, label = FIELDS[term.name](instance), instance.labels[term.name]
    return field != label and (not field or label == term.wanted)


def _misorders(term: Comparison, instance: Instance) -> bool:
    """Return whether a term compares two fractions, and version order gives another result than numeric order."""
    compare, label = ORDER_OPERATORS.get(term.sign), instance.labels[term.name]
    if compare is None or not (_FRACTION.fullmatch(label) and _FRACTION.fullmatch(term.wanted)):
        return False
    return bool(compare(float(label), float(term.wanted)) != compare(version_key(label), version_key(term.wanted)))
