"""Finds the declared events that a new build would break, by comparing contracts. Pure.

A contract of the kind `event` is one `app.publishes`. Its only parameter is the payload. A running declaration also
stands for its subscribers, because those of clients and other languages have no contract.
"""

from collections.abc import Collection, Iterable, Iterator

from fdn.services.code.breaks.findings import BuildBreak
from fdn.services.code.breaks.handler_contracts import payload_mismatches
from fdn.services.code.contracts import Contract
from fdn.services.code.shapes import RenamedField
from fdn.values.wildcards import overlap

__all__ = ("event_breaks",)


def event_breaks(running: Collection[Contract], new: Collection[Contract]) -> Iterator[BuildBreak]:
    """Yield a finding for each pattern whose events a new publisher or a new subscriber would get wrong.

    `running` has the contracts of all members, and not only those that the build replaces.
    """
    events = [it for it in running if it.kind == "event"]
    subscriptions = [it for it in running if it.kind == "subscription"]
    findings: dict[str, dict[str, None]] = {}
    for contract in new:
        if contract.kind == "event":
            own = [it for it in events if _is_version_of(it, contract)]
            readers = [*events, *subscriptions]
            found, known = _mismatches([contract], readers), _mismatches(own, readers)
        elif contract.kind == "subscription":
            own = [it for it in subscriptions if _is_version_of(it, contract)]
            found, known = _mismatches(events, [contract]), _mismatches(events, own)
        else:
            continue
        # A mismatch that the running build already has is no new break.
        for pattern, reason in sorted(found - known):
            findings.setdefault(pattern, {})[reason] = None
    yield from (BuildBreak("event", pattern, [*reasons]) for pattern, reasons in sorted(findings.items()))


def _is_version_of(old: Contract, new: Contract) -> bool:
    return old.app == new.app and overlap(old.name, new.name)


def _mismatches(events: Iterable[Contract], readers: Collection[Contract]) -> set[tuple[str, str]]:
    """Return the pattern of each event that a reader would refuse or misread, with each reason."""
    return {
        (event.name, reason if reader.kind == "event" else f"for {reader.definition}, {reason}")
        for event in events
        for reader in readers
        if overlap(event.name, reader.name)
        for reason in payload_mismatches(event.parameters[0].shape, reader)
        # A subscriber's own class may select some fields, and add others.
        if reader.kind == "event" or not isinstance(reason, RenamedField)
    }
