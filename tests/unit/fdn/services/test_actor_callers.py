"""The callers of an actor class in `fdn.node.called`."""

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_a_client_counts_as_a_caller_although_the_class_forwards_its_calls():
    app = fdn.App()

    @app.actor("cart")
    class Cart:
        async def add(self) -> None: ...

    async with Cluster(3, app=app) as cluster, cluster.client() as client:
        for number in range(20):
            await client.actor(Cart, f"k{number}").add()
        replies = [await it._control.requests.handle_locally("fdn.node.called", None) for it in cluster.nodes]
        assert sorted(it["others"] for it in replies) == [[], [], ["cart.add"]]
