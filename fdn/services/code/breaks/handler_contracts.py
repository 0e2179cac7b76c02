"""Finds the handlers whose callers a new build would break, by comparing contracts. Pure.

A new handler must accept every request that the old one accepts, and its reply must decode as the old reply type. A
handler breaks for three kinds of reason, which affect different call sites:

- *General*: the handler is gone, or its reply, streaming or a value's meaning has changed. This affects every call
  site.
- *Request*: the parameters have changed. This affects every call site, unless its payload in the source shows that it
  is safe.
- *Literal*: the old handler accepts a payload that is spelled out in the source, and the new one rejects it. This
  affects that call site.

For example, `charge(amount, note="")` becomes `charge(amount, memo="")`. A call with `{"amount": 5}` is unaffected, and
a call whose payload is a variable counts as affected.

A *contract* is a handler's name, parameters and reply type. A *shape* is a type as MessagePack carries it. The shape
`choice` is a set of literal values, and `record` is a map with known fields.
"""

from collections.abc import Collection, Iterator, Sequence

from fdn.services.code.breaks.findings import BuildBreak
from fdn.services.code.contracts import Contract
from fdn.services.code.name_resolution import CodeLookup, reaches, seen_callers
from fdn.services.code.requests import CodeCaller, NodeApps
from fdn.services.code.shapes import ANY, NONE, ChangedMeaning, WireShape, shape_mismatches

__all__ = ("handler_breaks", "moved_argument", "payload_mismatches", "silent_change")


def payload_mismatches(payload: WireShape, contract: Contract) -> list[str]:
    """Return the reasons why a handler would reject a payload.

    A handler with one parameter takes the payload whole. A handler with several takes a map or a list.
    """
    if payload.kind == "union":
        return [reason for each in payload.items for reason in payload_mismatches(each, contract)]
    parameters = contract.parameters
    if len(parameters) == 1:
        only = parameters[0]
        if payload == NONE and not only.is_required:
            return []
        reasons = list(shape_mismatches(payload, only.shape, only.name))
        return [f"{only.name} is required, and is not sent"] if reasons and payload == NONE else reasons
    if not parameters:
        return [] if payload in (NONE, ANY) else ["a payload is sent, and the handler takes none"]
    if payload.kind not in ("any", "record", "dict", "tuple", "list"):
        return [f"the payload is {payload}, and the handler takes a map of {', '.join(it.name for it in parameters)}"]
    return list(
        shape_mismatches(
            payload, WireShape("tuple" if payload.kind in ("tuple", "list") else "record", fields=parameters), ""
        )
    )


def silent_change(running: Collection[Contract], new: Contract, kind: type[str]) -> str:
    """Return a sentence if a handler's stored requests would decode, but change; else "". `kind` is its class."""
    versions = (it for it in running if (it.kind, it.name) == (new.kind, new.name))
    return next((str(it) for old in versions for it in _request_changes(old, new) if isinstance(it, kind)), "")


def moved_argument(running: Collection[Contract], new: Contract, count: int) -> str:
    """Return a sentence if one of a call's `count` positional arguments would reach another parameter; else ""."""
    after = [it.name for it in new.parameters]
    for old in (it for it in running if (it.kind, it.name) == (new.kind, new.name)):
        before = [it.name for it in old.parameters]
        for was, name in zip(before[:count], after, strict=False):
            if was != name and (was in after or name in before):
                return f"its submitter passes {was} by position, so its later calls would reach {name}"
            if was != name:
                return f"the parameter {was} is gone, so its value would not reach {name}"
    return ""


def handler_breaks(
    running: Collection[Contract], new: Sequence[Contract], lookup: CodeLookup, members: Collection[NodeApps]
) -> Iterator[BuildBreak]:
    """Yield one finding for each running handler whose callers the new build could not serve."""
    for kind, name in sorted({(it.kind, it.name) for it in running if it.kind != "event"}):
        versions = [it for it in running if (it.kind, it.name) == (kind, name)]
        successors = [it for it in new if it.kind == kind and reaches(name, it)]
        if kind == "subscription":  # handlers of overlapping patterns may expect different events
            same = [it for it in successors if it.definition in {each.definition for each in versions}]
            successors = same or [it for it in successors if it.name == name]
            versions = [it for it in versions if not same or it.definition in {each.definition for each in same}]
        pairs = [(old, successor) for old in versions for successor in successors]
        request_reasons = [reason for pair in pairs for reason in _request_changes(*pair)]
        general_reasons = [reason for pair in pairs for reason in _changes_for_all(*pair)]
        general_reasons += [it for it in request_reasons if isinstance(it, ChangedMeaning)]  # a literal changes too
        general_reasons += ["the new build does not have it"] * (not successors and kind != "subscription")
        affected, unaffected = list[CodeCaller](), list[CodeCaller]()
        for caller, site in lookup.cluster_calls(versions[0]):
            # ANY stands for a payload that the source does not spell out
            payload = ANY if kind == "actor" else site.payload
            # why the new handler rejects the payload that this call site spells out, if the old handler accepts it
            literal_reasons = [
                reason
                for old, successor in pairs
                if not payload_mismatches(payload, old)
                for reason in payload_mismatches(payload, successor)
            ]
            is_affected = (
                general_reasons or literal_reasons or (request_reasons and not _is_literal_unaffected(payload, pairs))
            )
            (affected if is_affected else unaffected).append(caller)
            request_reasons += literal_reasons if not request_reasons else ()
        if reasons := [*dict.fromkeys(map(str, general_reasons + request_reasons))]:
            seen = [
                it
                for it in seen_callers(members, versions[0])
                if not _is_shown_unaffected(it, affected, unaffected, members)
            ]
            yield BuildBreak(kind, name, reasons, affected + seen)


def _request_changes(old: Contract, new: Contract) -> Iterator[str]:
    """Yield why a request that the old handler accepts could fail with the new one, or change its meaning."""
    before, after = ([it.name for it in each.parameters] for each in (old, new))
    if before == after and old.parameters == new.parameters:
        return
    # The cases: parameters filled by name or position on both sides; several parameters that become one or none; one
    # untyped parameter that becomes several or none; any other change of at most one parameter.
    if old.kind in ("task", "actor") or (len(before) > 1 and len(after) > 1):
        yield from shape_mismatches(
            WireShape("record", fields=old.parameters), WireShape("record", fields=new.parameters), ""
        )
        yield from (f"the parameter {it} is gone" for it in before if it not in after)
        if moved := [it for it in before if it in after and before.index(it) != after.index(it)]:
            yield f"the position of {', '.join(moved)} has changed"
    elif len(before) > 1:
        reasons = payload_mismatches(WireShape("record", f"a map of {', '.join(before)}", fields=old.parameters), new)
        yield from reasons or [f"{after[0]} would get the whole payload"] * (new.parameters[0].shape == ANY)
    elif before and old.parameters[0].shape == ANY and len(after) != 1:
        yield f"the payload was {before[0]}, and the handler takes " + (
            f"a map of {', '.join(after)}" if after else "none"
        )
    else:
        yield from (reason for it in old.parameters for reason in payload_mismatches(it.shape, new))
        if not any(it.is_required for it in old.parameters):
            yield from payload_mismatches(NONE, new) or ["a payload is required"] * any(
                it.is_required for it in new.parameters
            )


def _changes_for_all(old: Contract, new: Contract) -> Iterator[str]:
    """Yield the changes that affect every caller, whatever it sends: those of streaming and of the reply's type."""
    if old.kind == "subscription":
        return
    for side in sorted({*old.streams} ^ {*new.streams}):
        yield f"the {side} is {'a stream' if side in new.streams else 'a single value instead of a stream'}"
    # the reply travels the other way: the new handler sends it, and old callers read it
    if old.reply != NONE and old.reply != new.reply:
        yield from shape_mismatches(new.reply, old.reply, "the reply")


def _is_literal_unaffected(payload: WireShape, pairs: Sequence[tuple[Contract, Contract]]) -> bool:
    """Return whether the source spells out enough of a payload to show that the changes do not affect it."""
    for old, new in pairs:
        if len(old.parameters) < 2 or len(new.parameters) < 2 or payload.kind not in ("record", "tuple"):
            # only a constant is known exactly, and `handler_breaks` has already checked it against the new handler
            if payload.kind not in ("choice", "None"):
                return False
            continue
        for field in payload.fields:
            before, after = (
                # the fields of a tuple are named by their positions: "0", "1" and so on
                next((it for place, it in enumerate(each.parameters) if field.name in (it.name, str(place))), None)
                for each in (old, new)
            )
            if before is not None and (after is None or before.name != after.name):
                return False
            if (
                before
                and after
                and field.shape.kind != "choice"
                and any(shape_mismatches(before.shape, after.shape, ""))
            ):
                return False
    return True


def _is_shown_unaffected(
    seen: CodeCaller, affected: list[CodeCaller], unaffected: list[CodeCaller], members: Collection[NodeApps]
) -> bool:
    """Return whether the source shows that a service, which was seen to call the handler, is unaffected.

    That needs a known call site in one of the service's handlers, and no affected call site anywhere.
    """
    handlers = {it.definition for member in members for it in member.contracts if it.owner == seen.caller}
    return not affected and any(it.caller in handlers for it in unaffected)
