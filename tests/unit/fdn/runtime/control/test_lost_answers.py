"""An answer travels on the answering node's own link, whose loss the asking node does not see."""

import pytest

import fdn
from fdn.testing import Cluster, virtual
from fdn.transports.channel import Channel


@virtual
async def test_a_repeatable_request_fails_when_its_reply_is_lost_with_a_link():
    async with Cluster(2) as cluster:
        asker, holder = cluster.nodes
        await cluster.advance(1)
        link = holder._control.links._links[asker.id, Channel.COORDINATION]

        def answer(payload):
            link.connection.send_exempt = lambda envelope: link.reconnect("the answer is lost")

        holder._control.requests.handlers["fdn.test"] = answer
        with pytest.raises(fdn.Unreachable, match="was lost"):
            await asker._control.requests.request_retryable(holder.id, "fdn.test", None, 60.0)
