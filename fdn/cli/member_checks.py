"""The problems that members report about themselves, as `fdn members` and `fdn doctor` show them."""

from collections.abc import Mapping
from typing import Any

from fdn.cli.checks import CheckResult, Verdict
from fdn.cli.connection import connected, members_of
from fdn.cli.options import Invocation
from fdn.errors import Error

__all__ = ("examine_members", "problems_of")


def problems_of(member: Mapping[str, Any]) -> list[str]:
    """The problems in one row of `fdn.node.members`; none if the member is dead or has left."""
    if member["status"] not in ("alive", "suspect"):
        return []
    return list((member.get("standing") or {}).get("problems", {}).values())


def examine_members(invocation: Invocation) -> list[CheckResult]:
    """One failed check for each problem of a living member."""
    try:
        with connected(invocation) as client:
            members = members_of(client)
    except Error:
        return []  # other checks report that no node answers
    return [CheckResult(f"member {it['name']}", Verdict.FAIL, problem) for it in members for problem in problems_of(it)]
