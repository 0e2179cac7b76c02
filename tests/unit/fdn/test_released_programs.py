"""Programs that were written for the first release do all their work."""

import asyncio
import contextlib
import pickle

import pytest

import fdn
from fdn.scopes.context import current_scope
from fdn.testing import Cluster, virtual


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("marks", [False, True])
@pytest.mark.parametrize("ending", ["block", "close"])
@pytest.mark.parametrize("is_client", [False, True])
@virtual
async def test_a_reader_that_ends_has_handled_its_last_event_only_after_a_mark(is_client, ending, marks, fails):
    async with Cluster(2) as cluster:
        events = await (cluster.client(1) if is_client else cluster[1]).subscribe("payouts", queue="bank")
        await cluster[0].publish("payouts", 7, delivery="effectively_once", confirm=True)
        again = []
        await cluster[0].subscribe("payouts", lambda payload: again.append(payload), queue="bank")
        with contextlib.suppress(ValueError):
            async with events if ending == "block" else contextlib.aclosing(events):
                await asyncio.wait_for(anext(events), 1)
                if marks:
                    events.mark_handled()
                if fails:
                    raise ValueError
        await cluster.advance(10)
        assert again == ([] if marks else [7])


def deadline_at():
    return current_scope().deadline_at


@pytest.mark.parametrize("answer", ["reply", "error", "none"])
@virtual
async def test_a_reply_lifts_the_deadline_in_blocks_and_other_processes(answer):
    jobs = []

    async def submit() -> None:
        with fdn.headers({"a": "b"}), fdn.trace():
            jobs.append(fdn.carry(deadline_at))
            with fdn.deadline(60):
                jobs.append(fdn.carry(deadline_at))
        jobs.extend(pickle.loads(pickle.dumps(job)) for job in tuple(jobs))  # noqa: S301
        assert len({job() for job in jobs}) == 1
        await asyncio.sleep(10 if answer == "none" else 1)
        if answer == "error":
            raise fdn.BadRequest("no")

    async with Cluster(1) as cluster:
        cluster[0].serve("submit", submit)
        began = asyncio.get_running_loop().time()
        with contextlib.suppress(fdn.BadRequest, fdn.DeadlineExceeded):
            await cluster[0].call("submit", timeout=3)
        expected = [began + 3] * 2 if answer == "none" else [0, began + 60]
        assert [job() for job in jobs] == pytest.approx(expected * 2, abs=0.1)
