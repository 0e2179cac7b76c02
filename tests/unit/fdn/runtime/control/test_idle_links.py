import asyncio
import types

import pytest

from fdn.runtime.control.idle_links import TransientLinks
from fdn.transports.channel import Channel
from tests.unit.fdn.harness import virtual


class QuietLink:
    peer = "peer"
    channel = Channel.COORDINATION
    connection = types.SimpleNamespace(stats=lambda: types.SimpleNamespace(messages_sent=1))


@pytest.mark.parametrize(("is_slow", "closes_at", "sweeps"), [(False, 5.0, 2), (True, 42.5, 3)])
@virtual
async def test_a_slow_cluster_keeps_idle_links_longer_without_waking_more_often(is_slow, closes_at, sweeps):
    loop, closed_at, checks = asyncio.get_running_loop(), [], []
    began = loop.time()
    links = TransientLinks(
        loop,
        close_link=lambda link: closed_at.append(loop.time() - began),
        is_cluster_slow=lambda: checks.append(1) or is_slow,
        has_joiners=bool,
    )
    links.add(QuietLink(), may_recur=False)
    await asyncio.sleep(60)
    assert (closed_at, len(checks)) == ([pytest.approx(closes_at)], sweeps)
