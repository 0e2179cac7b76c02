"""The request `fdn.node.receivers`: how many receivers this node knows for a subject, a pattern or a service.

A one-way sender makes this request before it sends, so that it can wait for its receiver. Wire format: spec 0001,
section 4.4.
"""

import asyncio
import collections
from typing import Any, Final

from fdn.errors import BadRequest, Error
from fdn.events.pubsub import Events
from fdn.messages.route_directory import Directory
from fdn.messages.subject_matching import valid_subject
from fdn.runtime.loops.loop_call import run_there

__all__ = ("receiver_count_handlers",)

_UNGROUPED: Final = ""


def receiver_count_handlers(events: Events, directory: Directory, loop: asyncio.AbstractEventLoop) -> dict[str, Any]:
    """Return the request's handler by name, for the control plane. `loop` is the loop of the data plane."""

    async def count(request: Any) -> dict[str, int]:
        """Return the number of receivers by queue group. The empty name counts those without a group."""
        match request:
            case {"publish": str(subject), **others} if not others:
                await events.gate.settled()
                route = events.publisher.route(valid_subject(subject))
                counts = {group.name: len(group.nodes) for group in route.groups}
                counts[_UNGROUPED] = len(route.nodes) + events.gate.stores(subject)
            case {"subscribe": str(pattern), **others} if not others:
                counts = collections.Counter(events.groups_of(pattern))
            case {"call": str(target), **others} if not others:
                try:
                    counts = {_UNGROUPED: len(directory.route(target).instances)}
                except Error:
                    counts = {}
            case _:
                raise BadRequest("expected one name", hint="send a map with one key: publish, subscribe or call")
        return {group: number for group, number in counts.items() if number}

    async def answer(request: Any) -> dict[str, int]:
        return await run_there(loop, count(request))

    return {"fdn.node.receivers": answer}
