from types import SimpleNamespace

import msgspec
import pytest

import fdn
from fdn.services.log.backup import LogBackupRequest, LogBackupServer
from fdn.testing import virtual


class DamagedServer(LogBackupServer):
    async def _handle_operation(self, driver, leader, request):
        raise fdn.Corrupt("batch 3 fails its checksum")


@pytest.mark.parametrize(("copies", "raised"), [("a", fdn.Corrupt), ("abc", fdn.Unreachable)])
@virtual
async def test_damage_is_final_for_a_backup_only_in_the_sole_copy(copies, raised):
    copy = SimpleNamespace(metadata=SimpleNamespace(uid="u", copies=copies))
    holder = SimpleNamespace(leaders={"orders": SimpleNamespace(is_ready=True, ended=False, epoch=1, replica=copy)})
    body = msgspec.Raw(msgspec.msgpack.encode(LogBackupRequest("events", "u", 1, "", msgspec.Raw(b"\x00"))))

    with pytest.raises(raised, match="fails its checksum"):
        await DamagedServer().handle_request(holder, "orders", body)
