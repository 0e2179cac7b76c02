"""A late disk snapshot brings a release that the restored store has never held."""

import pytest

import fdn
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.raft_group.test_histories import put_back
from tests.unit.fdn.coordination.raft_group.test_rollback import back_up
from tests.unit.fdn.coordination.voters import in_role


class Shop(fdn.Config):
    price: int = 1


@pytest.mark.parametrize(("later", "price", "numbers"), [([], 3, [4, 3, 1]), ([5], 4, [5, 4, 3, 1])])
@virtual
async def test_a_latecomers_release_can_be_undone_and_stays_in_the_history(tmp_path, later, price, numbers):
    async with Cluster(3, expect=3) as cluster:
        config, _, _ = (it.config(Shop) for it in cluster.nodes)
        await config.set(price=2)
        await until(lambda: len(in_role(cluster, "voter")) == 2, "all vote")
        for node in cluster.nodes[:2]:
            await back_up(cluster, node, tmp_path)
        await config.set(price=3)
        await config.set(price=4)
        await back_up(cluster, cluster["n3"], tmp_path)
        await put_back(cluster, tmp_path, "n1", "n2")
        await cluster["n1"].kv.put("new", "1")
        (await cluster.start("n3")).config(Shop)
        config = cluster["n1"].config(Shop)
        await until(lambda: config.now.price == 4, "the late release spreads")

        for value in later:
            await config.set(price=value)
        await config.rollback()

        assert config.now.price == price
        assert [it.number for it in await config.history()] == numbers
