import msgspec

import fdn
from fdn.services.config.layers import (
    local_layers,
)
from fdn.services.config.model import (
    Authorship,
    ConfigHead,
    ConfigState,
    next_release,
)
from fdn.services.config.schema import ConfigSchema
from fdn.services.config.tree import ConfigTree, SavedTree
from tests.unit.fdn.services.config.shop import Shop


def state(number, **values):
    release = next_release(ConfigHead(last=number - 1), {f"shop.{k}": v for k, v in values.items()}, Authorship())
    return ConfigState(ConfigHead(number, number, release))


def running(saved):
    tree = ConfigTree(saved, fdn.Settings(), float, lambda schema: local_layers(schema, (), {}))
    return tree, tree.declare(ConfigSchema(Shop))


def test_a_release_that_does_not_fit_is_skipped_whole_also_after_a_restart():
    tree, section = running(SavedTree(state=state(1, batch=2)))
    tree.apply(bad := state(2, batch=99, open=False))
    for it in (section, running(msgspec.json.decode(tree.encode(), type=SavedTree))[1]):
        assert (it.release, it.snapshot.batch, it.snapshot.open) == (1, 2, True)
    assert [(it["path"], it["reason"][:7]) for it in tree.drift(bad)] == [
        ("shop.batch", "refused"),
        ("shop.open", "refused"),
    ]
    fresh = running(SavedTree(state=bad))[1].snapshot
    assert (fresh.batch, fresh.open) == (1, False)
