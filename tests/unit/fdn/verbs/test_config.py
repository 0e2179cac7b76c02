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
            {},
            type("Twin", (fdn.Config,), {"__qualname__": "<locals>"}, name="unused_so_far"),
        ):
            with pytest.raises(fdn.ConfigError):
                node.config(wrong)
