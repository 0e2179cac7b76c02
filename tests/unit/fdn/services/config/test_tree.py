import msgspec
import pytest

import fdn
from fdn.services.config.config_tree import ConfigTree, SavedTree
from fdn.services.config.layers import (
    local_layers,
)
from fdn.services.config.model import (
    Authorship,
    ConfigHead,
    ConfigOverride,
    ConfigState,
    next_release,
)
from fdn.services.config.schema import ConfigSchema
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


def test_a_change_is_refused_only_for_validation_errors_that_it_causes():
    tree, _ = running(SavedTree(state=state(1, batch=2)))
    tree.apply(bad := state(2, batch=99, **{"db.limit": 50}))
    for change in ({"shop.open": False}, {"shop.db.pool": 20}, {"shop.batch": 3}, {"shop.batch@other": 99}):
        tree.check(bad, change, ())
    for change, why in (({"shop.db.pool": 60}, "pool exceeds limit"), ({"shop.batch": 98}, "98")):
        with pytest.raises(fdn.ConfigError, match=why):
            tree.check(bad, change, ())


def test_an_override_that_does_not_fit_cancels_no_other():
    tree, section = running(SavedTree(node="n1", state=state(1, batch=2)))
    values = {"shop.batch": 99, "shop.db.pool": 8, "shop.db.limit": 5, "shop.open": False}
    overrides = {
        path: ConfigOverride(path, value, ("n1",), Authorship(at=at), 60.0)
        for at, (path, value) in enumerate(values.items())
    }
    tree.apply(ConfigState(state(1, batch=2).head, overrides=overrides))
    now = section.snapshot
    assert (now.batch, now.db.pool, now.db.limit, now.open) == (2, 4, 5, False)
    assert "shop.batch" in section.problem


def test_a_release_of_several_paths_makes_one_snapshot():
    tree, section = running(SavedTree(state=state(1, batch=2)))
    snapshots = []
    section.on_change = lambda values, snapshot: snapshots.append((snapshot.batch, snapshot.open))
    tree.apply(state(2, batch=3, open=False))
    assert snapshots == [(3, False)]
