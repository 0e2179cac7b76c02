import asyncio
from pathlib import Path

import pytest

from fdn.demo.up import ClusterReporter, UpOptions, up
from fdn.errors import ConfigError, Error
from fdn.hosting.processes.child_cluster import ClusterPlan
from fdn.hosting.processes.interrupt import Interrupt


def test_a_task_that_ends_first_is_finished():
    async def main() -> None:
        async def work() -> int:
            return 7

        task = asyncio.create_task(work())
        assert await Interrupt().finishes(task)
        assert task.result() == 7

    asyncio.run(main())


def test_a_signal_cancels_the_task_and_waits_for_its_end():
    cleaned: list[str] = []

    async def main() -> None:
        interrupt = Interrupt()

        async def work() -> int:
            interrupt.on_signal()
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)
                cleaned.append("yes")
            return 0

        assert not await interrupt.finishes(asyncio.create_task(work()))

    asyncio.run(main())
    assert cleaned == ["yes"]


def test_an_error_while_an_interrupted_task_unwinds_is_not_reported():
    async def main() -> None:
        interrupt = Interrupt()

        async def work() -> int:
            interrupt.on_signal()
            try:
                await asyncio.Event().wait()
            finally:
                raise Error("the node went away")

        assert not await interrupt.finishes(asyncio.create_task(work()))

    asyncio.run(main())


def test_a_node_that_cannot_start_is_an_error_and_leaves_nothing(tmp_path: Path):
    (tmp_path / "n1").write_text("a file where the data directory should be")
    voice = ClusterReporter(lambda rows, form_s: None, lambda text: None, lambda text: None, lambda result: None)
    with pytest.raises(ConfigError, match="cannot be used for node n1: File exists"):
        asyncio.run(up(UpOptions(ClusterPlan(tmp_path), 1), voice))
