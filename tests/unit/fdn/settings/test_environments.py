import asyncio

import pytest

import fdn
from fdn.settings.config_file import load
from fdn.settings.environments import ENVIRONMENTS


@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_each_environment_fills_in_unset_settings(name: str) -> None:
    found = load({"environment": name}, files=[])
    assert {key for key, origin in found.origins.items() if origin == f"environment {name}"} == {*ENVIRONMENTS[name]}
    assert load({"environment": name, "bind": "tcp://127.0.0.1:7500"}, files=[]).origins["bind"] == "flag"


def test_nodes_of_a_developer_find_each_other_without_a_setting() -> None:
    # libcluster 10: how to try a cluster on one machine.
    async def main() -> None:
        settings = load({"environment": "dev", "cluster": "only-this-test"}, files=[]).settings
        async with asyncio.timeout(30), fdn.Node(settings=settings) as first, fdn.Node(settings=settings):
            while len(first.reachable()) != 2:  # noqa: ASYNC110 - bounded
                await asyncio.sleep(0.01)

    asyncio.run(main())
