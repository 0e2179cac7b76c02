import random
from unittest.mock import Mock

from fdn.errors import Unreachable
from fdn.services.log.catalog import LogCatalog
from fdn.services.log.catch_up import CatalogCatchUp
from fdn.services.log.records import LogMetadata
from fdn.testing import virtual


@virtual
async def test_a_node_is_behind_until_it_has_every_page():
    source, target, asked = LogCatalog(Mock(), Mock(), Mock()), LogCatalog(Mock(), Mock(), Mock()), []
    source.learn([LogMetadata(str(number), "u", 1) for number in range(450)], 450)

    async def ask(node, payload):
        asked.append(node)
        assert catch_up.is_behind
        if len(asked) == 2:
            raise Unreachable("the link broke")
        return CatalogCatchUp(source, None, None, None).page(payload["after"], {})

    catch_up = CatalogCatchUp(target, random.Random(0), ask, Mock())
    catch_up.on_gossip({"dead": 450}, {})
    catch_up.on_gossip({}, {})
    assert catch_up.is_behind
    catch_up.on_gossip({"old": 3, "new": 450}, {})
    await catch_up.run()
    assert (target.records, asked) == (source.records, ["new"] * 5)
