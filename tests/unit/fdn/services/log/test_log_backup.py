from types import SimpleNamespace

import msgspec
import pytest

import fdn
from fdn.services.log.backup import LogAsk, LogBackupServer
from fdn.testing import virtual


class DamagedServer(LogBackupServer):
    async def _answer(self, holder, led, asked):
        raise fdn.Corrupt("batch 3 fails its checksum")


@pytest.mark.parametrize(("copies", "raised"), [("a", fdn.Corrupt), ("abc", fdn.Unreachable)])
@virtual
async def test_damage_is_final_for_a_backup_only_in_the_sole_copy(copies, raised):
    copy = SimpleNamespace(row=SimpleNamespace(uid="u", copies=copies))
    holder = SimpleNamespace(led={"orders": SimpleNamespace(is_ready=True, ended=False, epoch=1, copy=copy)})
    body = msgspec.Raw(msgspec.msgpack.encode(LogAsk("events", "u", 1, "", msgspec.Raw(b"\x00"))))

    with pytest.raises(raised, match="fails its checksum"):
        await DamagedServer().answer(holder, "orders", body)
