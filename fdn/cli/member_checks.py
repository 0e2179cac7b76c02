"""The cluster's list of problems, as `fdn problems`, `fdn members` and `fdn doctor` read it."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.cli.checks import CheckResult, Verdict
from fdn.cli.connection import ask, connected, members_of
from fdn.cli.options import Invocation
from fdn.errors import Error
from fdn.problems import Problem, ProblemList

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("cluster_problems", "examine_cluster", "problems_of")

_WAIT_MAX_S: Final = 10.0
# A cluster is built to outlive these, and they say nothing against its machines, settings or stored data.
_SURVIVED: Final = ("node_gone", "partition", "crash_loop", "service_gone", "error_budget", "resource_full")


def cluster_problems(client: "Client", wait_s: float = _WAIT_MAX_S) -> ProblemList:
    """Ask the node for the list.

    Raises:
        Error: The node has an earlier release, or the key lacks `admin alerts.problems`.
    """
    answer = ask(client, "fdn.alerts.problems", {"wait_s": min(wait_s, 0.8 * client.timeout)})
    return msgspec.convert(answer, ProblemList)


def problems_of(member: Mapping[str, Any], found: Iterable[Problem] = ()) -> list[str]:
    """Return the problems of one row of `fdn.node.members`; none if the member has left.

    The gossiped problems of consensus need no list, so they also show with an earlier release or a narrow key.
    """
    if member["status"] == "left":
        return []
    gossiped = (member.get("standing") or {}).get("problems", {}) if member["status"] != "dead" else {}
    shown = ("consensus",) if member["status"] == "alive" else ("consensus", "node_gone", "node_unwell")
    return [*gossiped.values(), *(it.sentence for it in found if it.node == member["name"] and it.kind not in shown)]


def examine_cluster(invocation: Invocation) -> list[CheckResult]:
    """Return one check for each problem of the cluster, if a node answers."""
    try:
        with connected(invocation) as client:
            members = members_of(client)
            checks = [
                CheckResult(f"member {it['name']}", Verdict.FAIL, why) for it in members for why in problems_of(it)
            ]
            try:
                found = cluster_problems(client)
            except Error as error:
                return [*checks, CheckResult("problems", Verdict.WARN, f"unknown: {error.message}", error.hint)]
    except Error:
        return []  # other checks report that no node answers
    checks += [_check_of(each) for each in found if not (each.kind == "consensus" and each.node)]
    if silent := [name for name, why in found.missing.items() if why != "dead"]:
        checks.append(CheckResult("problems", Verdict.WARN, f"unknown on {', '.join(silent[:10])}: no answer"))
    if found.omitted:
        checks.append(CheckResult("problems", Verdict.WARN, f"{found.omitted} more are not listed"))
    return checks or [CheckResult("problems", Verdict.OK, "the members report none")]


def _check_of(problem: Problem) -> CheckResult:
    fails = problem.level == "critical" and problem.kind not in _SURVIVED and not problem.of_rule
    hint = "; ".join(filter(None, (problem.reason, problem.look and f"see `{problem.look}`")))
    return CheckResult(problem.id, Verdict.FAIL if fails else Verdict.WARN, problem.sentence, hint)
