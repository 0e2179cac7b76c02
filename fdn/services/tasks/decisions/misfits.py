"""Parked tasks whose arguments or history did not fit a node's code, and the nodes that may still try them. Pure."""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from fdn.errors import Error, from_wire, to_wire
from fdn.services.tasks.messages import PullTasks

__all__ = ("Misfits", "has_unfit_arguments", "is_misfit", "parking")

_FACT: Final = "misfit"
_Boot = tuple[str, float]  # a node's name and start


def parking(reason: str, hint: str, *, is_misfit: bool, **facts: bool) -> bytes:
    """Return the stored error of a parked workflow."""
    error = Error(f"parked: {reason}", hint=hint, **facts)
    if is_misfit:
        error.facts[_FACT] = True
    return msgspec.msgpack.encode(to_wire(error))


def is_misfit(error: bytes) -> bool:
    """Return whether a stored error has parked a workflow that other code may fit."""
    return bool(error) and _FACT in from_wire(msgspec.msgpack.decode(error)).facts


def has_unfit_arguments(error: bytes) -> bool:
    """Return whether a stored error has parked a plain task."""
    return bool(error) and "arguments" in from_wire(msgspec.msgpack.decode(error)).facts


class Misfits:
    """Lets each running build try a misfit once, and again after a node's start. A new leader begins afresh.

    A node of version 0.2.0 gets no misfit, because it does not check its replays.
    """

    def __init__(self, parked: Iterable[str]) -> None:
        self._tried = dict.fromkeys(parked, frozenset[_Boot]())
        self._waiting = {frozenset[_Boot](): dict.fromkeys(self._tried)} if self._tried else {}

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def park(self, task_id: str, build: str, pulls: Iterable[PullTasks]) -> None:
        """Note that a workflow does not fit the running nodes with this build."""
        former = self._tried.get(task_id, frozenset())
        tried = frozenset(_boot(it) for it in pulls if it.build == build or _boot(it) in former)
        self.forget(task_id)
        self._tried[task_id] = tried
        self._waiting.setdefault(tried, {})[task_id] = None

    def is_untried(self, task_id: str, pulls: Iterable[PullTasks]) -> bool:
        """Return whether a running node may still fit a parked workflow."""
        return task_id in self._tried and any(_may_try(it, self._tried[task_id]) for it in pulls)

    def has_work_for(self, pull: PullTasks) -> bool:
        """Return whether a node may try some parked task."""
        return any(_may_try(pull, tried) for tried in self._waiting)

    def take(self, pull: PullTasks) -> Iterator[str]:
        """Yield the workflows that a node may try, each of which then waits no more."""
        for tried in [it for it in self._waiting if _may_try(pull, it)]:
            while tried in self._waiting:
                self._stop_waiting(task_id := next(iter(self._waiting[tried])))
                yield task_id

    def forget(self, task_id: str) -> None:
        """Note that a workflow has gone on, has ended, or is in an operator's hands."""
        if task_id in self._tried:
            self._stop_waiting(task_id)
            del self._tried[task_id]

    def _stop_waiting(self, task_id: str) -> None:
        group = self._waiting.get(tried := self._tried[task_id], {})
        group.pop(task_id, None)
        if not group:
            self._waiting.pop(tried, None)


def _boot(pull: PullTasks) -> _Boot:
    return pull.node_name, pull.started_at


def _may_try(pull: PullTasks, tried: frozenset[_Boot]) -> bool:
    return bool(pull.slots and pull.build) and _boot(pull) not in tried
