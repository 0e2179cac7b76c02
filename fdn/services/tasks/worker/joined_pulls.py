"""The one pull of a node that runs a task itself, and also has client workers for it. Pure."""

from collections.abc import Sequence

import msgspec

from fdn.services.tasks.decisions.declarations import Declaration, combine
from fdn.services.tasks.messages import PullTasks

__all__ = ("join_pulls",)


def join_pulls(pulls: Sequence[PullTasks]) -> PullTasks:
    """Return the pull that stands for those of a name's runners. The first is that of the node's own function."""
    own = pulls[0]
    joined = own
    if taking := [it for it in pulls[1:] if it.slots]:
        taking = [own, *taking] if own.slots else taking
        by_options = combine([Declaration(it.started_at, it.worker, it.policy) for it in taking])
        joined = msgspec.structs.replace(
            own,
            started_at=by_options.started_at,
            worker=by_options.author,
            policy=msgspec.structs.replace(by_options.policy, takes=None),  # a worker's parameters are unknown
            slots=sum(map(_usable_slots, pulls)),
            room=None,
            stands=all(it.stands for it in taking),
        )
    elif len(pulls) == 1:
        return own
    running = [token for it in pulls for token in it.running]
    return msgspec.structs.replace(joined, running=running, ending=[token for it in pulls for token in it.ending])


def _usable_slots(pull: PullTasks) -> int:
    held = len(pull.running) + len(pull.ending)
    return max(held, pull.slots if pull.room is None else min(pull.slots, held + pull.room))
