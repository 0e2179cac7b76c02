import asyncio
import contextlib
from typing import Any

import pytest

from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import CloseSession, Command, Failure, FailureCode, OpenSession, decode_command
from fdn.coordination.locks.lease_keeper import LeaseKeeper
from fdn.coordination.requests.messages import ConsensusReply, ConsensusRequestKind
from fdn.coordination.requests.requester import OnReply
from fdn.errors import BadRequest, NoQuorum
from fdn.testing import virtual


class Cluster:
    """Answers in place of an `Asker`; or does not."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.heard: list[Command | ConsensusRequestKind] = []
        self.answers = True
        self.lives = True
        self.keeper = LeaseKeeper("me", self, self.loop, self.loop.time, lambda: self.is_well)  # type: ignore[arg-type]
        self.is_well = True

    def send_request(self, about: ConsensusRequestKind, body: bytes, timeout_s: float, done: OnReply) -> None:
        command = decode_command(body) if about is ConsensusRequestKind.COMMAND else None
        self.heard.append(about if command is None else command)
        if not self.answers:
            self.loop.call_later(timeout_s, done, NoQuorum("nobody"))
            return
        result: Any = LogIndex(int(self.lives))
        if isinstance(command, OpenSession):
            refused = Failure(FailureCode.TOO_MUCH, "too long")
            result = refused if command.ttl_s > 100 else LogIndex(len(self.heard))
        self.loop.call_later(0.01, done, ConsensusReply(1, result))

    def timeout_error(self, maybe: bool) -> NoQuorum:
        return NoQuorum("nobody")

    def count(self, kind: type | ConsensusRequestKind) -> int:
        return len([each for each in self.heard if each is kind or (isinstance(kind, type) and isinstance(each, kind))])


@virtual
async def test_one_session_for_all_who_want_the_same() -> None:
    cluster = Cluster()
    one, other = await asyncio.gather(*(cluster.keeper.take(9.0, 0.0, 5.0) for _ in range(2)))
    assert one is other
    assert one is await cluster.keeper.take(9.0, 0.0, 5.0)
    assert one is not await cluster.keeper.take(5.0, 0.0, 5.0)
    one.users += 1
    await asyncio.sleep(60.0)
    assert one.state == "safe"
    await cluster.keeper.close()
    assert cluster.count(CloseSession) == 2


@virtual
async def test_a_session_that_nobody_needs_is_closed() -> None:
    cluster = Cluster()
    held = await cluster.keeper.take(9.0, 0.0, 5.0)
    await asyncio.sleep(8.0)
    assert held.state == "safe"
    await asyncio.sleep(60.0)
    assert (held.state, cluster.count(CloseSession)) == ("expired", 1)
    assert held is not await cluster.keeper.take(9.0, 0.0, 5.0)


@virtual
async def test_a_replaced_session_expires_before_a_stopping_node_closes_it() -> None:
    cluster = Cluster()
    old = await cluster.keeper.take(9.0, 0.0, 5.0)
    old.users += 1
    cluster.answers = False
    await asyncio.sleep(old.next_change_s())
    cluster.answers = True
    new = await cluster.keeper.take(9.0, 0.0, 5.0)
    assert (old.state, new.state) == ("jeopardy", "safe")
    await cluster.keeper.close()
    assert (old.state, new.state, cluster.count(CloseSession)) == ("expired", "expired", 2)


@virtual
async def test_an_unconfirmed_lease_expires() -> None:
    cluster = Cluster()
    held = await cluster.keeper.take(10.0, 0.0, 5.0)
    held.users += 1
    cluster.answers = False
    seen = []
    while (pause_s := held.next_change_s()) is not None:
        seen.append(str(held.state))
        await asyncio.sleep(pause_s)
    assert [*seen, held.state] == ["safe", "jeopardy", "expired"]
    with pytest.raises(NoQuorum):
        await cluster.keeper.take(10.0, 0.0, 1.0)
    cluster.answers = True
    assert (await cluster.keeper.take(10.0, 0.0, 20.0)).state == "safe"


@virtual
async def test_a_node_whose_users_loop_is_wedged_renews_nothing() -> None:
    cluster = Cluster()
    held = await cluster.keeper.take(9.0, 0.0, 5.0)
    held.users += 1
    cluster.is_well = False
    await asyncio.sleep(20.0)
    assert (held.state, cluster.count(ConsensusRequestKind.RENEW)) == ("expired", 0)


@virtual
async def test_the_cluster_has_the_last_word() -> None:
    cluster = Cluster()
    held = await cluster.keeper.take(9.0, 0.0, 5.0)
    held.users += 1
    cluster.lives = False
    await asyncio.sleep(4.0)
    assert held.state == "expired"
    with pytest.raises(BadRequest, match="too long"):
        await cluster.keeper.take(1000.0, 0.0, 5.0)


@virtual
async def test_each_caller_waits_for_a_session_up_to_its_own_timeout() -> None:
    cluster = Cluster()
    cluster.answers = False
    began_at = cluster.loop.time()

    async def take(timeout_s: float) -> float:
        with contextlib.suppress(NoQuorum):
            assert (await cluster.keeper.take(9.0, 0.0, timeout_s)).state == "safe"
        return cluster.loop.time() - began_at

    long, short, other = (asyncio.create_task(take(timeout_s)) for timeout_s in (3600.0, 1.0, 60.0))
    assert 1.0 <= await short < 1.1, "whoever began to open it has more time"
    assert not other.done()
    cluster.loop.call_at(began_at + 30.0, setattr, cluster, "answers", True)
    assert 30.0 < await other < 40.0, "a session that took longer than it lives is of no use"
    assert await long == await other


@virtual
async def test_the_reply_to_a_cancelled_close_raises_nothing_in_the_loop() -> None:
    cluster, faults = Cluster(), []
    cluster.loop.set_exception_handler(lambda loop, fault: faults.append(fault))
    await cluster.keeper.take(9.0, 0.0, 5.0)
    cluster.answers = False
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(cluster.keeper.close(), 0.1)
    await asyncio.sleep(1.0)
    assert (cluster.count(CloseSession), faults) == (1, [])
