"""The commits and messages that lone work and idleness cost, in virtual time."""

import asyncio

import pytest

import fdn
from fdn.services.partitions.partition_leader import PartitionLeader
from fdn.services.partitions.tenant import partition_of
from fdn.services.tasks import messages, task_leader
from fdn.services.tasks.part import TasksPart
from fdn.testing import Cluster, virtual

app = fdn.App()


@app.task
async def whose(node: fdn.Node) -> str:
    return node.name


@app.workflow
async def three_steps(flow: fdn.Flow) -> str:
    return [await flow.step(whose) for _ in range(3)][-1]


@pytest.fixture
def commits(monkeypatch):
    made, append = [], PartitionLeader._append
    monkeypatch.setattr(PartitionLeader, "_append", lambda self: made.append(self.number) or append(self))
    return made


@pytest.mark.long
@virtual
async def test_lone_work_runs_on_its_leader_and_commits_only_changes(commits):
    async with Cluster(3, app=app, expect=3) as cluster:
        client = cluster.client()
        await (await client.submit(whose)).result()
        await asyncio.sleep(30)
        rows = await client.call("fdn.partition.ls", {}, channel="coordination")
        for function, expected in ((whose, 2), (three_steps, 5)):
            commits.clear()
            run = await client.submit(function)
            await asyncio.sleep(0.5)
            assert await run.result() == rows[partition_of(run.name)]["leader"]
            assert len(commits) == expected
        await asyncio.sleep(25)
        assert len(commits) == 5, "an idle pull has made a commit"
        await run.result()
        assert len(commits) == 6, "an old result needs the proof of leadership"


@pytest.mark.parametrize("is_refused", [False, True])
@virtual
async def test_workflows_share_the_requests_for_their_steps_unless_the_batch_fails(monkeypatch, is_refused):
    kinds, decode = [], task_leader._decode

    def read(request):
        kinds.append(type(message := decode(request)))
        if is_refused and isinstance(message, messages.RecordRuns):
            raise ValueError("a damaged request")
        return message

    monkeypatch.setattr(task_leader, "_decode", read)
    async with Cluster(1, app=app) as cluster:
        runs = await asyncio.gather(*(cluster[0].submit(three_steps) for _ in range(20)))
        assert [(await it.result(), len(await it.steps())) for it in runs] == [("n1", 3)] * 20
    assert (kinds.count(messages.RecordRuns), kinds.count(messages.RecordSteps)) == (3, 60 * is_refused)


@pytest.fixture
def early_waits(monkeypatch):
    """Let each wait that leaves with its submission overtake it, and list the ids of such waits."""
    found, stored, send = [], set(), TasksPart._send

    async def delayed(self, message, timeout_s=None):
        if isinstance(message, messages.AddTasks):
            await asyncio.sleep(0.1)
            stored.update(it.id for it in message.tasks)
        elif isinstance(message, messages.AwaitEnds):
            found.extend(set(message.ids) - stored)
        return await send(self, message, timeout_s)

    monkeypatch.setattr(TasksPart, "_send", delayed)
    return found


@pytest.mark.parametrize(
    ("steps", "early"),
    [("wait wait wait", [1, 2]), ("leave leave", []), ("wait leave leave wait", [1]), ("wait own_id wait", [2])],
)
@virtual
async def test_a_wait_leaves_with_its_submission_only_while_submitters_wait(early_waits, steps, early):
    async with Cluster(1, app=app) as cluster:
        client, runs = cluster.client(), []
        for step in steps.split():
            runs.append(await client.submit(whose, **{"id": "mine"} if step == "own_id" else {}))
            assert step == "leave" or await runs[-1].result() == "n1"
        assert early_waits == [runs[it].id for it in early]


@virtual
async def test_an_early_wait_is_the_only_one_and_delays_no_submission(monkeypatch):
    kinds, decode = [], task_leader._decode
    monkeypatch.setattr(task_leader, "_decode", lambda it: kinds.append(type(decode(it))) or decode(it))
    async with Cluster(1, app=app) as cluster:
        client = cluster.client()
        for _ in range(3):
            await (await client.submit(whose)).result()
        assert kinds.count(messages.AwaitEnds) == 3
        run = await client.submit(whose, after=5)
        with pytest.raises(fdn.DeadlineExceeded):
            await run.result(2)
        assert await run.result() == "n1"


@virtual
async def test_close_results_share_one_reply_and_do_not_wait_for_a_late_one(monkeypatch):
    kinds, decode = [], task_leader._decode
    monkeypatch.setattr(task_leader, "_decode", lambda it: kinds.append(type(decode(it))) or decode(it))
    async with Cluster(1, app=app) as cluster:
        delays = [60, *(1 + 0.003 * it for it in range(10))]
        runs = await asyncio.gather(*(cluster[0].submit(whose, after=it) for it in delays))
        late, *results = (asyncio.create_task(it.result(2)) for it in runs)
        assert await asyncio.gather(*results) == ["n1"] * 10
        with pytest.raises(fdn.DeadlineExceeded):
            await late
        assert kinds.count(messages.AwaitEnds) == 2
