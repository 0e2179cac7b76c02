import asyncio

import pydantic
import pytest

from fdn.services.dashboard.cluster_access import NodeSource
from fdn.services.dashboard.feeds import FeedHub, merge_patch
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize(
    ("before", "after", "patch"),
    [
        ({"a": {"b": 1, "c": [1]}}, {"a": {"b": 2, "c": [1]}}, {"a": {"b": 2}}),
        ({"a": 1, "b": 1}, {"b": None, "c": None}, {"a": None, "b": None}),
        ({"a": 1}, {"a": {"b": None}, "c": {}}, {"a": {}, "c": {}}),
    ],
)
def test_a_patch_holds_only_the_changes(before, after, patch):
    assert merge_patch(before, after) == patch


@virtual
async def test_events_are_shared_bounded_and_redacted_and_end_with_the_last_viewer():
    login = pydantic.create_model("Login", password=(str, ...), phrase=(pydantic.SecretStr, ...))
    async with Cluster(1) as cluster:
        hub, name = FeedHub(NodeSource(cluster[0]._parts._kernel), 1), "events?subject=a.*"
        with hub.watch(name, asyncio.Event()) as feed, hub.watch(name, asyncio.Event()) as second:
            await cluster.advance(0.1)
            for _ in range(1500):
                await cluster[0].publish("a.b", login(password="hunter2", phrase="swordfish"))
            await cluster.advance(1)
        assert (len(feed.state["events"]), second.state["skipped"]) == (25, 1475)
        assert feed.state["events"]["1"]["payload"] == "{'password': '[redacted]', 'phrase': '**********'}"
        await cluster.advance(0.1)
        assert feed.task.done()
