import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.config.shop import ask


class Unused(fdn.Config, name="unused_so_far"):
    size: int = 1


@virtual
async def test_an_imported_class_checks_releases_before_its_first_use():
    async with fdn.testing.Cluster(1) as cluster:
        node = cluster[0]
        assert node._parts.get("config") is None
        await ask(node, "set", values={"unused_so_far.size": "2"})
        assert node.config(Unused).now.size == 2
        for wrong in (
            Unused(),
            "shop",
            type("Twin", (fdn.Config,), {"__qualname__": "<locals>"}, name="unused_so_far"),
        ):
            with pytest.raises(fdn.ConfigError):
                node.config(wrong)


@virtual
async def test_the_constructor_of_a_new_nodes_service_reads_the_release():
    app, sizes = fdn.App("pool"), []

    def size_at(node):
        return node.config(Unused).now.size

    @app.service("pool")
    class Pool:
        def __init__(self, node: fdn.Node):
            sizes.append(size_at(node))

        def use(self): ...

    async with fdn.testing.Cluster(1, app=app) as cluster:
        await cluster[0].config(Unused).set(size=7)
        await cluster.start()
    assert sizes == [1, 7]
