from fdn.coordination.key_value.metadata_store import MetadataStore
from fdn.testing import Cluster, virtual


@virtual
async def test_of_two_writers_that_have_read_one_entry_only_the_first_replaces_it():
    async with Cluster(1) as cluster:
        store = MetadataStore(cluster[0]._consensus.request_store)
        entry = await store.read("head")
        assert await store.replace([entry], {"head": b"first"})
        assert not await store.replace([entry], {"head": b"second"})
        assert (await store.read("head")).value == b"first"
