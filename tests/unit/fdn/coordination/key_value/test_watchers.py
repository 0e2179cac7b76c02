import asyncio
from collections.abc import Iterable
from typing import Any, cast

from fdn.consensus.machine import Compacted, KeyChange
from fdn.consensus.machine.machine import Machine
from fdn.coordination.key_value.watchers import Watchers
from tests.unit.fdn.harness import virtual


class State:
    """A machine whose keys change when they are told to."""

    def __init__(self) -> None:
        self.index = 0
        self.history = self
        self.oldest = 1
        self.changes: list[tuple[int, str]] = []

    def since(self, revision: int) -> list[KeyChange]:
        if revision < self.oldest:
            raise Compacted(revision, self.oldest)
        return [cast(KeyChange, _Change(key)) for at, key in self.changes if at >= revision]

    def change(self, *keys: str) -> None:
        self.index += 1
        self.changes += ((self.index, key) for key in keys)


class _Change:
    def __init__(self, key: str) -> None:
        self.key = key


async def woken(watchers: Watchers, wanted: Iterable[tuple[str, bool]]) -> list["asyncio.Task[int]"]:
    tasks = [asyncio.ensure_future(watchers.wait(key, exact, 10.0)) for key, exact in wanted]
    await asyncio.sleep(0)
    return tasks


@virtual
async def test_only_who_waits_for_what_has_changed_is_woken() -> None:
    state = State()
    watchers = Watchers(cast(Machine, cast(Any, state)), asyncio.get_running_loop())
    key, part, other, all_ = await woken(watchers, [("a/b", True), ("a/", False), ("a", True), ("", False)])
    state.change("c")
    watchers.on_applied()
    await asyncio.sleep(0)
    assert [task.done() for task in (key, part, other, all_)] == [False, False, False, True]
    state.change("x", "a/b")
    watchers.on_applied()
    assert [await task for task in (all_, key, part)] == [1, 2, 2]
    assert await other == 3  # in vain, and what was said until then need not be looked at again
    assert not watchers._index.every()


@virtual
async def test_all_are_woken_when_nobody_knows_what_has_changed() -> None:
    state = State()
    watchers = Watchers(cast(Machine, cast(Any, state)), asyncio.get_running_loop())
    [task] = await woken(watchers, [("a", True)])
    state.change("b")
    state.oldest = 2
    watchers.on_applied()
    assert await task == 1
