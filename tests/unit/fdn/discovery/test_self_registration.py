import asyncio
import logging

from fdn.discovery.self_registration import SelfRegistration
from fdn.discovery.strategy import LookFailed
from tests.unit.fdn.harness import virtual


@virtual
async def test_an_outage_is_logged_once_and_renewal_goes_on(caplog):
    caplog.set_level(logging.INFO, "fdn.discovery")
    outcomes = ["denied", "", "down", "down", "", "after the stop"]

    async def register():
        if fault := outcomes.pop(0):
            raise LookFailed(fault)

    registration = SelfRegistration(register, 5)
    assert [await registration.start() for _ in range(3)] == ["denied", "", ""]
    await asyncio.sleep(16)
    await registration.stop()
    await asyncio.sleep(16)
    assert outcomes == ["after the stop"]
    assert caplog.messages == [
        "this node cannot renew its registration: down",
        "this node has renewed its registration",
    ]
