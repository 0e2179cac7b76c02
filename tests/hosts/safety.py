"""What must hold of the records of all hosts, whatever the network did."""

import collections
import itertools

from tools.sim.history import Operation, Outcome
from tools.sim.linearizability import check


def violations(records):
    """One sentence per broken guarantee."""
    records = sorted(records, key=lambda it: it.at)
    return [*_registers(records), *_numbers(records), *_locks(records), *_order(records)]


def _registers(records):
    answered = [it for it in records if it.kind in ("get", "put", "cas") and not it.error]
    history = [
        Operation(it.host, it.kind, it.key, it.input, _ns(it.began), it.output, _ns(it.at), Outcome.OK)
        for it in answered
    ]
    # Values are unique. An unanswered write whose value no host saw explains nothing, and would double the search.
    seen = {getattr(it, "found", it.output) for it in answered}
    ended = {(it.host, it.began) for it in answered}
    history += [
        Operation(it.host, it.op, it.key, it.input, _ns(it.began))
        for it in records
        if it.kind == "invoked"
        and (it.host, it.began) not in ended
        and (it.input if it.op == "put" else it.input[1]) in seen
    ]
    if not (verdict := check(history)).linearizable:
        yield str(verdict)


def _numbers(records):
    given = sorted((it for it in records if it.kind == "number" and not it.error), key=lambda it: it.output)
    began = float("-inf")
    for lower, higher in itertools.pairwise(given):
        began = max(began, lower.began)
        if lower.output == higher.output:
            yield f"a number was given twice: {lower}, {higher}"
        elif higher.at < began:
            yield f"the counter went back after {higher}"


def _locks(records):
    for earlier, later in _successive(records, "holds", lambda it: it.lock):
        if later.token < earlier.token or (later.token == earlier.token and later.host != earlier.host):
            yield f"a lock was held twice: {earlier}, {later}"


def _order(records):
    for earlier, later in _successive(records, "received", lambda it: (it.host, it.how)):
        if later.began <= earlier.began:
            yield f"a message arrived twice or behind a newer one: {earlier}, {later}"


def _successive(records, kind, key):
    groups = collections.defaultdict(list)
    for it in records:
        if it.kind == kind:
            groups[key(it)].append(it)
    return (pair for group in groups.values() for pair in itertools.pairwise(group))


def _ns(seconds):
    return round(seconds * 1e9)
