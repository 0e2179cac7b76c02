"""A real address is removed in tests/hosts."""

import asyncio

from fdn.runtime.links import address_watch
from tests.unit.fdn.harness import virtual


@virtual
async def test_each_loss_and_return_of_an_own_address_is_logged_once(monkeypatch, caplog):
    local = {"10.0.0.5", "fd00::5"}
    monkeypatch.setattr(address_watch, "_is_local", local.__contains__)
    endpoints = ["tcp://10.0.0.5:1", "tcp://10.0.0.5:2", "tcp://[fd00::5]:1", "tcp://192.0.2.1:1", "memory://n1"]
    watch = address_watch.AddressWatch(endpoints, asyncio.get_running_loop())
    for change, host in ((local.remove, "10.0.0.5"), (local.add, "10.0.0.5"), (local.remove, "fd00::5")):
        change(host)
        await asyncio.sleep(10)
    await watch.close()
    local.clear()
    await asyncio.sleep(10)
    logged = [(line.address, "is gone" in line.message) for line in caplog.records]
    assert logged == [("10.0.0.5", True), ("10.0.0.5", False), ("fd00::5", True)]
