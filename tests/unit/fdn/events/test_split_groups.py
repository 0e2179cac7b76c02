import contextlib

import pytest

import fdn
from fdn.testing import Cluster, virtual


async def log(level: int): ...


async def ring(level: int): ...


@pytest.mark.parametrize("option", ["queue", "durable"])
@pytest.mark.parametrize(
    ("pattern", "group", "handler", "is_refused"),
    [
        ("robot.*", "g", ring, True),
        ("robot.alarm", "g", ring, True),
        ("robot.*", "g", log, False),
        ("robot.*", "other", ring, False),
        ("door.*", "g", ring, False),
    ],
)
@virtual
async def test_different_handlers_may_not_compete_in_one_group(option, pattern, group, handler, is_refused):
    app = fdn.App()
    app.subscribe("robot.*", **{option: "g"})(log)
    app.subscribe(pattern, **{option: group})(handler)
    async with Cluster() as cluster:
        with pytest.raises(fdn.ConfigError, match=f"{option}='g'") if is_refused else contextlib.nullcontext():
            await cluster.start("worker", app)
