"""Tags that tell which branch of a workflow owns a stored `flow.race`.

The key of a race holds only an occurrence number. A code change may reorder the races of parallel branches, so the key
alone could give a branch the race of another.

A key is `GROUP:OCCURRENCE`, and calls that look alike share the group. Suppose that the branches `pay("a")` and
`pay("b")` each start a race, which the history holds as occurrences 1 and 2. If new code starts `pay("b")` first, its
race finds the tag of `pay("a")` under occurrence 1. It skips that key, and takes occurrence 2.
"""

import asyncio
import hashlib
import inspect
from collections.abc import Container, Iterable, Iterator
from typing import Any, Final

from fdn.services.tasks.records import BEFORE, StepRow

__all__ = ("RaceOwners",)

_BODY: Final = "body"  # the owner of the workflow's own task, and of tasks that run a single operation
_SCALARS: Final = frozenset({str, int, float, bool})


class RaceOwners:
    """The race tags of one history, and the identities of the branches in the current pass.

    A tag is `OWNER:CONTENT`: a digest of the calling branch, and a digest of the racing coroutines. Each entry stores
    the tags of its enclosing races, because a race has no entry of its own until it is decided.
    """

    def __init__(self, steps: Iterable[StepRow]) -> None:
        self._stored: dict[str, str] = {}  # the stored tags, by race key
        # The `OWNER` of each asyncio task in this pass, which is one execution of the workflow's function.
        self._owners: dict[asyncio.Task[Any] | None, str] = {}
        for step in steps:
            if step.races:
                # The entry of a step's undo has the step's key behind the prefix `BEFORE`.
                parts = step.key.removeprefix(BEFORE).split("/")
                for depth, tag in enumerate(step.races.split("/")):
                    # An entry's key is `RACE/BRANCH/RACE/BRANCH/...`, so this prefix is the key of the race at that
                    # depth.
                    self._stored.setdefault("/".join(parts[: 2 * depth + 1]), tag)

    def begin(self) -> None:
        """Register the current task as the one that runs the workflow's function."""
        self._owners[asyncio.current_task()] = _BODY

    def note_branch(self) -> None:
        """Register the current task as a branch. Call it at the first operation, before the task's arguments change."""
        if (task := asyncio.current_task()) not in self._owners and task is not None:
            coroutine: Any = task.get_coro()
            is_operation = getattr(coroutine, "__qualname__", "").startswith("Flow.")
            self._owners[task] = _BODY if is_operation else _digest([coroutine])

    def tasks(self, *, even_ended: bool = False) -> "Iterator[asyncio.Task[Any]]":
        """Return the tasks that have called an operation."""
        return (it for it in self._owners if it is not None and (even_ended or not it.done()))

    def forget_tasks(self) -> None:
        """Release the tasks of a pass that has ended."""
        self._owners.clear()

    def tag(self, contenders: Iterable[Any]) -> str:
        """Return the tag for a race that the current task starts."""
        self.note_branch()
        return f"{self._owners[asyncio.current_task()]}:{_digest(contenders)}"

    def is_foreign(self, key: str, tag: str, taken: Container[str]) -> bool:
        """Return whether the stored race under `key` belongs to another branch of this pass.

        If the tags leave that unclear, return False, so that the order of occurrence decides.

        Args:
            key: The key that the new race would take.
            tag: The tag of the new race.
            taken: The keys that calls of this pass have already taken.
        """
        owner, _, content = self._stored.get(key, tag).partition(":")
        # The race is the caller's own, or its owner is not in this pass: perhaps the code has renamed the caller.
        if tag.startswith(owner) or owner not in self._owners.values():
            return False
        if not tag.endswith(content):  # another living owner, and other contenders
            return True
        # The contenders are equal. The race is foreign only if the history has one of the caller's own to take instead.
        # `_BODY` stands for many tasks, so it is no evidence of another branch.
        group, own = key.rpartition(":")[0], tag.partition(":")[0]
        free = (it for it, stored in self._stored.items() if stored.startswith(own) and it not in taken)
        return owner != _BODY and any(it.rpartition(":")[0] == group for it in free)


def _digest(coroutines: Iterable[Any]) -> str:
    """Return a digest of the coroutines' function names, and of the arguments that are stable across replays."""

    def stable_part(value: Any) -> Any:
        if type(value) is tuple:
            return [it for it in value if type(it) in _SCALARS]
        return value if type(value) in _SCALARS else value.__name__ if inspect.isroutine(value) else None

    found = []
    for frame in filter(None, (getattr(it, "cr_frame", None) for it in coroutines)):
        names, rest, _, values = inspect.getargvalues(frame)
        found.append([frame.f_code.co_name, *(stable_part(values.get(it)) for it in (*names, rest or ""))])
    return hashlib.blake2b(repr(found).encode(errors="replace"), digest_size=4).hexdigest()
