"""Chores and parked tasks get a share of a leader, and never all of it."""

import asyncio
import collections
import datetime
import itertools

import pytest

import fdn
from fdn.services.partitions.tenant import partition_of
from fdn.services.tasks.decisions.task_queue import TaskQueue
from fdn.services.tasks.maintenance_pacer import MaintenancePacer
from fdn.services.tasks.task_leader import TaskLeader
from fdn.testing import Cluster, until, virtual


@virtual
async def test_many_names_that_expire_together_share_the_chores_of_one_turn(monkeypatch):
    monkeypatch.setattr("fdn.services.tasks.decisions.task_queue._MAINTENANCE_MAX", 8)
    turns, take_turn, cancel = [], TaskLeader._tick, TaskQueue.cancel
    monkeypatch.setattr(TaskLeader, "_tick", lambda self: turns.append([]) or take_turn(self))
    monkeypatch.setattr(
        TaskQueue, "cancel", lambda self, *args, **more: turns[-1].append(self) or cancel(self, *args, **more)
    )
    names = [name for name in (f"mail{it}" for it in range(200)) if partition_of(name) == 0][:8]
    async with Cluster(1) as cluster:
        expires = cluster.now + datetime.timedelta(seconds=10)
        for name in names:
            await cluster[0].tasks.submit_many(name, [()] * 30, expires=expires)
        await cluster.advance(11)
        assert [it.cancelled for it in await cluster[0].tasks.counts()] == [30] * 8
    assert max(map(len, turns)) == 8
    first_half = collections.Counter(list(itertools.chain(*turns))[:120])
    assert min(first_half.values()) > 8, "the names take turns"


def test_the_leaders_of_one_node_rest_one_after_the_other():
    rests = MaintenancePacer()
    begins = [now + rests.next_delay_s(now - 0.01, now) for now in (0.01, 0.02, 0.03)]
    assert begins == pytest.approx([0.02, 0.04, 0.06])
    assert rests.next_delay_s(1.0, 1.01) == pytest.approx(0.01)


@pytest.mark.parametrize("options", [{}, {"shared": "gateway"}])
@virtual
async def test_tasks_that_do_not_fit_use_up_no_rate(options):
    starts, app = [], fdn.App("shop")

    @app.task(name="mail", rate="1/s", **options)
    async def old_mail(user: int) -> None:
        starts.append(asyncio.get_running_loop().time())

    @fdn.task_stub
    def mail(user: int, language: str) -> None:
        raise NotImplementedError

    async with Cluster(1, app=app) as cluster:
        for user in range(3):
            await cluster[0].tasks.submit_many(mail, [(it, "en") for it in range(10)])
            await cluster[0].submit(old_mail, user)
        await until(lambda: len(starts) == 3, "the fitting tasks run", 5)
        assert (await cluster[0].tasks.counts("mail"))[0].scheduled == 30
    assert all(later - earlier >= 1 for earlier, later in itertools.pairwise(starts))
