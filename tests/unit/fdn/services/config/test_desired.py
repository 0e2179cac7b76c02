import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.config.shop import started


@virtual
async def test_a_deleted_or_damaged_row_is_not_an_empty_configuration():
    async with started(1) as (cluster, (config,)):
        await config.set(batch=2)
        for number, damage in enumerate((fdn.Delete("", prefix=True), fdn.Put("fdn.config/head", b"\xff")), 2):
            await cluster[0].kv.txn(then=[damage])
            await cluster.advance(0.1)
            assert config.now.batch == 2
            assert ((await config.set(open=False)).number, config.now.batch) == (number, 2)
