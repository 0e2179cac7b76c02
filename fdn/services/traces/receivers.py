"""Finds the members that may have received a node's casts and events. Pure.

Sending a cast or event usually records no span, so no record of a trace names these members.
"""

import collections
import itertools
from collections.abc import Collection

from fdn.messages.offers import decode_offers
from fdn.messages.subject_matching import PatternTrie, is_pattern
from fdn.runtime.membership.view import View

__all__ = ("possible_receivers",)


def possible_receivers(view: View, methods: Collection[str], subjects: Collection[str]) -> list[str]:
    """Name the members that serve a method or subscribe to a subject. Targets with few receivers come first."""
    subscribers, servers = PatternTrie[str](), collections.defaultdict[str, list[str]](list)
    for member in view.members.values() if methods or subjects else ():
        offers = decode_offers(view.offers.get(member.node, b""))
        for interest in offers.interests:
            if is_pattern(interest.pattern):
                subscribers.add(interest.pattern, member.name)
        for service in offers.services:
            servers[service.name].append(member.name)
    groups = [servers[method] + servers[method.rpartition(".")[0]] for method in methods]
    groups += map(subscribers.matching, subjects)
    groups.sort(key=len)
    return list(dict.fromkeys(itertools.chain.from_iterable(groups)))
