import asyncio
import random
from typing import Any

import pytest

from fdn.errors import BadRequest, Conflict, NotFound
from fdn.messages.offers import Offer
from fdn.registry.check import Check
from fdn.registry.description import ServiceDescription
from fdn.registry.own_services import OwnServices
from fdn.settings import RegistrySettings
from fdn.testing import virtual

MATH = Offer("math", ("add",))


class House:
    """A node's services without the node: when the cluster was told, and what it would hear."""

    def __init__(self, **settings: Any) -> None:
        self.loop = asyncio.get_running_loop()
        self.told: list[float] = []
        self.loads = {"math": 0.0}
        self.upkeep = OwnServices(
            RegistrySettings(**settings),
            self.loop,
            random.Random(1),
            call=self._call,
            loads=lambda: self.loads,
            announce=lambda: self.told.append(self.loop.time()),
            announce_one=lambda service: self.told.append(self.loop.time()),
            declared={"math": MATH}.get,
            counts_cpu=False,
        )

    async def _call(self, target: str, timeout_s: float) -> None:
        raise AssertionError("nothing here calls")


@virtual
async def test_a_few_changes_are_announced_at_once_and_a_storm_is_not():
    house = House(change_interval_s=0.1, load_interval_s=0)
    await house.upkeep.start(1)
    began = house.loop.time()
    house.upkeep.set_held("math", True)
    house.upkeep.set_held("math", False)
    assert house.told == [began, began]
    for _ in range(1000):
        house.upkeep.set_held("math", True)
        await asyncio.sleep(0.002)
    assert 20 <= len(house.told) <= 26
    await house.upkeep.close()


@virtual
async def test_nothing_is_announced_before_the_start_or_after_the_end():
    house = House()
    house.upkeep.begin(ServiceDescription("math"), [Check(lambda: True)])
    house.upkeep.set_held("math", True)
    assert house.told == []
    await house.upkeep.start(1)
    await house.upkeep.close()
    told = len(house.told)
    house.upkeep.set_held("math", False)
    await asyncio.sleep(10)
    assert len(house.told) == told


@virtual
async def test_load_is_measured_and_announced_in_steps():
    house = House(load_interval_s=1)
    await house.upkeep.start(1)
    house.loads["math"] = 3.0
    await asyncio.sleep(20)
    assert house.upkeep.compose([MATH]).services[0].load == 10
    assert 1 <= len(house.told) <= 5
    await house.upkeep.close()


@virtual
async def test_load_is_measured_only_while_there_is_a_service():
    house = House(load_interval_s=1)
    house.loads.clear()
    await house.upkeep.start(1)
    await asyncio.sleep(2)
    house.loads["math"] = 3.0
    await asyncio.sleep(20)
    assert house.told == []
    house.upkeep.begin(ServiceDescription("math"), [])
    await asyncio.sleep(20)
    assert house.upkeep.compose([MATH]).services[0].load == 10
    await house.upkeep.close()


@virtual
async def test_external_registrations_can_be_replaced_and_are_limited():
    house = House(external_max=1)
    await house.upkeep.start(1)
    db = Offer("db", external=True)
    house.upkeep.register(db, ServiceDescription("db"), [])
    house.upkeep.register(db, ServiceDescription("db", weight=3), [])
    assert house.upkeep.compose([MATH]).aside[0].weight == 3
    with pytest.raises(BadRequest, match="1 services are registered here"):
        house.upkeep.register(Offer("mail", external=True), ServiceDescription("mail"), [])
    with pytest.raises(Conflict):
        house.upkeep.register(Offer("math", external=True), ServiceDescription("math"), [])
    house.upkeep.deregister("db")
    with pytest.raises(NotFound):
        house.upkeep.set_held("db", True)
    await house.upkeep.close()


@virtual
async def test_an_immediate_announcement_includes_the_deferred_changes():
    house = House(change_interval_s=1.0, load_interval_s=0)
    await house.upkeep.start(1)
    for number in range(8):
        house.upkeep.set_held("math", number % 2 == 0)
    house.upkeep.register(Offer("db", external=True), ServiceDescription("db", endpoint="10.0.0.5:5432"), ())
    told = len(house.told)
    await asyncio.sleep(60)
    assert len(house.told) == told
    await house.upkeep.close()
