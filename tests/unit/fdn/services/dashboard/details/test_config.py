from unittest.mock import AsyncMock

import pytest

import fdn
from fdn.services.config.page import releases
from fdn.testing import virtual
from tests.unit.fdn.services.config.shop import started
from tests.unit.fdn.services.dashboard.details.asking import act, feed


@virtual
async def test_values_are_shown_as_typed_and_a_trial_is_aborted_only_once():
    async with started() as (cluster, configs):
        here = cluster[0]
        typed = {"shop.ports": "[1, 2]", "shop.pause": "null", "shop.banner": "7", "shop.key": "hunter2"}
        for path, value in typed.items():
            await act(here, "config.set", path=path, value=value, why="test")
        shown = [await feed(here, name) for name in ("config", "releases", "drift", "keys")]
        assert {path: shown[0]["values"][path]["value"] for path in typed} == typed | {"shop.key": "***"}
        assert "hunter2" not in str(shown)
        assert shown[1]["releases"][0]["author"] == "ada"
        with pytest.raises(fdn.BadRequest, match="secret is empty"):
            await act(here, "config.set", path="shop.key", value="", why="test")

        await act(here, "config.set", path="shop.batch", value="2", first="30 %", watch="10m", why="test")
        trial = (await feed(here, "config"))["trial"]["release"]
        await act(here, "config.rollback", trial=trial, why="test")
        with pytest.raises(fdn.Conflict):
            await act(here, "config.rollback", trial=trial, why="test")
        assert {(each.now.batch, each.now.key.reveal()) for each in configs} == {(1, "hunter2")}


@virtual
async def test_the_values_of_a_conflict_are_shown_as_text():
    ask = AsyncMock(return_value=[{"conflicts": [{"ours": None, "theirs": [1], "kept": {"a": 1}}]}])
    (release,) = (await releases(ask, {}))["releases"]
    assert release["conflicts"] == [{"ours": "null", "theirs": "[1]", "kept": '{"a": 1}'}]
