import pytest

from fdn.errors import NoQuorum
from fdn.testing import Cluster, until, virtual


@pytest.mark.parametrize("role", ["leader", "voter", "learner"])
@pytest.mark.long(keep_one_in=3)
@virtual
async def test_a_node_that_is_cut_off_names_every_other_voter_at_once(role):
    async with Cluster(6, preset="lan") as cluster:

        def names(*roles):
            return sorted(it.name for it in cluster[0].members() if it.raft_status.role in roles)

        await cluster[0].kv.put("k", "v")
        await until(lambda: len(names("voter")) == 4)
        await cluster.advance(0.5)
        name = names(role)[0]
        missing = ", ".join(it for it in names("leader", "voter") if it != name)
        cluster.partition([name])
        with pytest.raises(NoQuorum, match=f": {missing} of the voters"):
            await cluster[name].kv.put("k", "w", timeout=1)
        cluster.heal()
