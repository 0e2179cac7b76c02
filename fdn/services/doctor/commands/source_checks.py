"""The discovery checks of `fdn doctor`: each source in `discovery.sources` is queried once, as a node would."""

import asyncio
from typing import TYPE_CHECKING, Final

from fdn.cli.options import Invocation
from fdn.errors import Error
from fdn.services.doctor.commands.machine_checks import CheckResult, Verdict

if TYPE_CHECKING:
    from fdn.discovery.lookup_once import SourceLookup

__all__ = ("examine_sources",)

_TIMEOUT_S: Final = 3.0
_HINT: Final = "a node runs alone until the source answers; `fdn discover --explain` shows more"


def examine_sources(invocation: Invocation) -> list[CheckResult]:
    """Return one result for each configured discovery source, or one failure if the settings are invalid."""
    try:
        settings = invocation.load().settings
        if not settings.discovery.looks:
            return []
        from fdn.discovery.lookup_once import lookup_once
        from fdn.discovery.strategies import sources_of

        sources, _ = sources_of(settings.discovery)
        results = asyncio.run(lookup_once(sources, settings.cluster, _TIMEOUT_S))
    except Error as error:
        return [CheckResult("discovery", Verdict.FAIL, error.message, error.hint or "correct the value that is named")]
    return [_check_result(result) for result in results]


def _check_result(result: "SourceLookup") -> CheckResult:
    name, found = f"source {result.source}", result.found
    if result.failure:
        return CheckResult(name, Verdict.FAIL, result.failure, _HINT)
    if found.notes and not found.nodes:
        hint = "this is expected only before the first node has started"
        return CheckResult(name, Verdict.WARN, f"names no node: {found.notes[0]}", hint)
    return CheckResult(name, Verdict.OK, f"names {len(found.nodes)} nodes")
