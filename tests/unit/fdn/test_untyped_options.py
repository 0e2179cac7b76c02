"""Options whose value has another type, as `os.environ.get` gives it, must leave a node's offers readable."""

from typing import Any

import pytest

import fdn
from fdn.testing import Cluster, until, virtual


@pytest.mark.parametrize("how", ["app", "node", "client"])
@virtual
async def test_queue_none_is_no_group(how: str):
    app, heard = fdn.App(), []

    def hear(event: Any) -> None:
        heard.append(event)

    if how == "app":
        app.subscribe("orders", queue=None)(hear)
    async with Cluster(1) as cluster:
        node = await cluster.start("subscriber", app)
        async with fdn.Client(node.endpoint, cluster=node.settings.cluster) as client:
            if how != "app":
                await (node if how == "node" else client).subscribe("orders", hear, queue=None)
            await cluster[0].publish("orders", 1)
            await until(lambda: heard, "the event arrives")


@pytest.mark.parametrize("queue", [7, b"billing", ["billing"]])
def test_a_queue_that_is_no_text_is_refused(queue: Any):
    with pytest.raises(fdn.ConfigError, match="queue="):
        fdn.App().subscribe("orders", queue=queue)


@pytest.mark.parametrize(
    "option", [{"version": None}, {"version": 2}, {"endpoint": None}, {"weight": True}, {"capabilities": [None]}]
)
@virtual
async def test_a_service_with_an_untyped_option_is_reachable(option: dict[str, Any]):
    app = fdn.App()

    @app.service("answer", **option)
    def answer() -> int:
        return 42

    async with Cluster(1) as cluster:
        await cluster.start("server", app)
        assert await cluster[0].call("answer") == 42
