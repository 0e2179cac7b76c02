import pickle

import msgspec
import pytest

import fdn
from fdn.services.config.declaration import reset_read_tracking, track_reads
from fdn.services.config.schema import ConfigSchema
from tests.unit.fdn.services.config.shop import Shop


def test_a_snapshot_is_immutable_and_reports_first_reads():
    reads = []
    now = track_reads(ConfigSchema(Shop).build({"shop.key": "hush", "shop.ports": [1]}), "shop", reads.append)
    assert (now.batch, now.batch, now.db.pool) == (1, 1, 4)
    reset_read_tracking(now)
    assert now.batch == 1
    assert reads == ["shop.batch", "shop.db", "shop.db.pool", "shop.batch"]
    assert msgspec.to_builtins(now.db) == msgspec.json.decode(msgspec.json.encode(now.db)) == {"pool": 4, "limit": 10}
    assert pickle.loads(pickle.dumps(now)) == now  # noqa: S301
    assert "hush" not in f"{now} {now.key}"
    for change in (lambda: setattr(now, "batch", 2), lambda: now.ports.append(2), lambda: now.flags.update(a=True)):
        with pytest.raises((TypeError, AttributeError)):
            change()


def test_a_growing_share_keeps_its_users():
    none, few, more, other, everyone = (
        {user for user in range(2000) if fdn.in_share(*flag, user)}
        for flag in ((0, "a"), (0.1, "a"), (0.5, "a"), (0.1, "b"), (1, "a"))
    )
    assert none < few < more
    assert (len(none), round(len(few), -2), len(everyone)) == (0, 200, 2000)
    assert len(few & other) < 40


def test_a_field_may_name_a_type_that_is_defined_later():
    scope, later = {"fdn": fdn, "__name__": __name__}, "Later"
    exec(f"class Early(fdn.Config):\n    tags: list[{later}] = []", scope)  # noqa: S102
    assert scope["Early"]().tags == []
