"""Clients under contention. tests/integration/client/test_parity.py compares each verb with a node's."""

import asyncio
import concurrent.futures
from unittest import mock

import pytest

import fdn
from fdn.client.claim_service import ClientClaimService, ClientHold
from fdn.consensus.claims import ClaimKind, Resize


def test_tasks_that_share_one_object_take_turns_and_leave_a_barrier_together(agreeing):
    async def work(client, things, log):
        for thing in things:
            async with thing:
                row = await client.kv.get(repr(type(thing)))
                await client.kv.cas(repr(type(thing)), "", revision=row.modified if row else 0)
        async with client.barrier("claim_service", 3), things[0]:
            log.append("inside")
        log.append("left")

    async def main():
        async with fdn.Client(agreeing.endpoint, timeout=30) as client:
            things, log = [client.lock("claim_service"), client.semaphore("claim_service", 1)], []
            await asyncio.gather(*(work(client, things, log) for _ in range(3)))
            assert log == ["inside"] * 3 + ["left"] * 3

    asyncio.run(main())


def test_threads_share_a_sequence(agreeing):
    with fdn.sync.Client(agreeing.endpoint) as client, concurrent.futures.ThreadPoolExecutor(4) as pool:
        sequence = client.sequence("claim_service", block=3)
        assert sorted(pool.map(lambda _: sequence.next(), range(12))) == [*range(1, 13)]


def test_a_wait_sees_a_later_write_and_a_watch_ends_with_its_client(agreeing):
    with fdn.sync.Client(agreeing.endpoint) as client:
        row = client.kv.wait("later", lambda row: row or not client.kv.put("later", "x"))
        watches = client.kv.watch("later", since=row.modified), client.election("claim_service").observe()
        assert next(watches[0]).now == row
        assert next(watches[1]) is None
    for watch in watches:
        with pytest.raises(fdn.Error, match="closed"):
            next(watch)


def test_a_closed_client_stops_renewing_its_leadership(agreeing):
    async def main():
        async with fdn.Client(agreeing.endpoint) as client:
            leadership = await client.election("closed").acquire()
            await client.ping("coordination")
        await asyncio.wait_for(leadership.wait_lost(), 30)

    asyncio.run(main())


def finished(coroutine):
    """Return the result of a coroutine that never suspends."""
    with pytest.raises(StopIteration) as stop:
        coroutine.send(None)
    return stop.value.value


def test_service_refusals_and_resize():
    client = mock.Mock(_ask_node=mock.AsyncMock(), timeout=1, _clock=lambda: 0.0)
    service, kind = ClientClaimService(client), ClaimKind.SEMAPHORE
    with pytest.raises(fdn.BadRequest, match="timeout=-1"):
        finished(service.enter(None, timeout=-1))
    finished(service.do(Resize(name="s", size=3)))
    client._ask_node.assert_awaited_once_with("fdn.line.resize", {"kind": kind.value, "name": "s", "size": 3}, None)
    service.look = mock.AsyncMock(return_value=[mock.Mock(holders=[mock.Mock(token=7)])])
    with pytest.raises(fdn.DeadlineExceeded, match="did not leave"):
        finished(service.wait_left(kind, "s", 7, timeout=0))
    service.look.side_effect = [fdn.Unreachable("gone"), fdn.Denied("no")]
    client._verbs.outlasts = lambda error: isinstance(error, fdn.Unreachable)
    with pytest.raises(fdn.Denied):
        finished(anext(service.watch(kind, "s")))


def test_hold_releases_once_and_keeps_its_last_accepted_value():
    client, steps = mock.Mock(_do=lambda result: result), mock.Mock(kind=ClaimKind.SEMAPHORE)
    hold = ClientHold(client, steps)
    steps.tell.side_effect = [True, False]
    finished(hold.proclaim("a"))
    with pytest.raises(fdn.Error):
        finished(hold.proclaim("b"))
    assert hold.value == b"a"
    assert finished(hold.release())
    assert finished(hold.release())
    steps.leave.assert_called_once_with(True, None)
    for in_use in (False, True):
        steps.in_use = in_use
        hold._leave(True)
        assert client._spawn.called is in_use
