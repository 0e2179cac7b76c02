"""The checks of `fdn doctor` that query a running cluster: its problems, and an unfinished upgrade."""

import contextlib
from typing import Final

from fdn.cli.cluster_problems import cluster_problems, problems_of
from fdn.cli.connection import connected, members_of
from fdn.cli.member_versions import listed_versions, upgrade_status
from fdn.cli.options import Invocation
from fdn.errors import Error
from fdn.services.doctor.commands.machine_checks import CheckResult, Verdict
from fdn.warnings.problems import Problem

__all__ = ("examine_cluster", "examine_paths", "examine_versions", "path_check")

# These kinds only warn: a cluster is built to survive them, and they imply no fault in its machines, settings or stored
# data.
_TOLERATED_KINDS: Final = ("node_gone", "partition", "crash_loop", "service_gone", "error_budget", "resource_full")


def examine_versions(invocation: Invocation) -> list[CheckResult]:
    """Return a warning for an upgrade that has not ended."""
    try:
        with connected(invocation) as client:
            found = upgrade_status(members_of(client))
    except Error:
        return []  # other checks report an unreachable cluster
    if found["state"] == "confirmed":
        return []
    if found["state"] == "mixed":
        return [CheckResult("versions", Verdict.WARN, listed_versions(found), "upgrade the remaining members")]
    detail = f"the upgrade from {found['confirmed']} is not confirmed, so the stores keep their former formats"
    return [CheckResult("versions", Verdict.WARN, detail, "run `fdn upgrade confirm` when you will not go back")]


def examine_paths(invocation: Invocation) -> list[CheckResult]:
    """Return a failure for each seed or member that small packets of this machine reach, and large ones do not."""
    import asyncio

    from fdn.services.doctor.paths import black_holes

    endpoints: list[str] = []
    with contextlib.suppress(Error):  # behind such a path, the list of members may not arrive
        endpoints += invocation.load().settings.join
        with connected(invocation) as client:
            endpoints += [
                it["endpoints"].get("coordination", "") for it in members_of(client) if it["status"] != "left"
            ]
    return [path_check("this machine", endpoint) for endpoint in asyncio.run(black_holes(endpoints))]


def path_check(origin: str, endpoint: str) -> CheckResult:
    """Return the failed check for an MTU black hole."""
    detail = f"small packets from {origin} reach {endpoint}, and large ones do not: an MTU black hole"
    hint = "lower the MTU of both hosts, clamp TCP's MSS at the tunnel, or let ICMP pass the firewall"
    return CheckResult("path", Verdict.FAIL, detail, hint)


def examine_cluster(invocation: Invocation) -> list[CheckResult]:
    """Return one check for each problem of the cluster, or no checks if no node is reachable."""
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
        return []  # other checks report an unreachable cluster
    # the member checks above cover the consensus problems of single nodes
    checks += [_check_of(each) for each in found if not (each.kind == "consensus" and each.node)]
    if silent := [name for name, why in found.missing.items() if why != "dead"]:
        checks.append(CheckResult("problems", Verdict.WARN, f"unknown on {', '.join(silent[:10])}: no answer"))
    if found.omitted:
        checks.append(CheckResult("problems", Verdict.WARN, f"{found.omitted} more are not listed"))
    return checks or [CheckResult("problems", Verdict.OK, "the members report none")]


def _check_of(problem: Problem) -> CheckResult:
    fails = problem.level == "critical" and problem.kind not in _TOLERATED_KINDS and not problem.of_rule
    hint = "; ".join(filter(None, (problem.reason, problem.look and f"see `{problem.look}`")))
    return CheckResult(problem.id, Verdict.FAIL if fails else Verdict.WARN, problem.sentence, hint)
