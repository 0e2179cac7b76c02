import asyncio

import pytest

from fdn.consensus.machine import Put, Txn, TxnResult
from fdn.errors import ConfigError, Unreachable
from fdn.testing import Cluster, virtual


def a_write(number: int) -> Txn:
    return Txn(then=(Put(f"k{number}", b""),))


@virtual
async def test_requests_of_one_pass_get_their_replies_one_by_one():
    async with Cluster(1) as cluster:
        bridge = cluster[0]._bridge
        answers = await asyncio.gather(*(bridge.execute(a_write(number), 5.0) for number in range(3)))
        results = [answer.result for answer in answers]
        assert all(isinstance(result, TxnResult) and result.succeeded for result in results)
        given_up = bridge.execute(a_write(4), 5.0)
        given_up.cancel()  # nobody is there to be told
        await bridge.execute(a_write(5), 5.0)


@virtual
async def test_every_caller_is_notified_when_consensus_cannot_start(monkeypatch: pytest.MonkeyPatch):
    async with Cluster(1) as cluster:

        async def fail() -> None:
            raise ConfigError("no disk")

        monkeypatch.setattr(cluster[0]._consensus, "member", fail)
        asked = [cluster[0]._bridge.execute(a_write(number), 5.0) for number in range(2)]
        for each in asked:
            with pytest.raises(ConfigError, match="no disk"):
                await each


@virtual
async def test_a_request_fails_when_its_node_stops_while_consensus_starts(monkeypatch: pytest.MonkeyPatch):
    async with Cluster(1) as cluster:
        monkeypatch.setattr(cluster[0]._consensus, "member", asyncio.Event().wait)
        asked = cluster[0]._bridge.execute(a_write(0), 5.0)
        await asyncio.sleep(0.1)
        await cluster[0].stop()
        with pytest.raises(Unreachable, match="this node stops"):
            await asyncio.wait_for(asked, 10)
