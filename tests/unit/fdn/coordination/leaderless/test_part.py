import pytest

from fdn.consensus.storage.versioned_values import CopyStorage
from fdn.errors import BadRequest, ConfigError, Error, Unreachable
from fdn.runtime.membership.identity import COPIES_FILE
from fdn.testing import Cluster, virtual


@virtual
async def test_nothing_begins_before_somebody_wants_it():
    async with Cluster(2) as cluster:
        await cluster.advance(5)
        assert all(node._parts.get("leaderless") is None for node in cluster.nodes)


@virtual
async def test_clients_get_replies_in_plain_values():
    async with Cluster(1) as cluster:
        part = await cluster[0]._parts.load("leaderless")
        quorum = {"name": "r", "key": "k", "replicas": ["n1"]}
        version = await part.handle_request("fdn.quorum.write", quorum | {"value": "text"})
        found = await part.handle_request("fdn.quorum.read", quorum)
        assert (found["value"], found["version"], found["said"]) == (b"text", version, {"n1": version})
        await part.handle_request("fdn.eventual.change", {"kind": "map", "name": "m", "key": "k", "value": "v"})
        assert await part.handle_request("fdn.eventual.read", {"kind": "map", "name": "m"}) == {"k": b"v"}
        assert await part.handle_request("fdn.eventual.read", {"kind": "map", "name": "m", "key": "x"}) == {}
        with pytest.raises(BadRequest):
            await part.handle_request("fdn.eventual.read", {"kind": "tree", "name": "m"})


@virtual
async def test_a_disk_that_fails_promises_nothing():
    async with Cluster(1) as cluster:
        part = await cluster[0]._parts.load("leaderless")
        assert part._thread is not None
        storage = part._thread._storage
        assert isinstance(storage, CopyStorage)
        assert storage._database is not None
        storage._database.execute("DROP TABLE copies")
        for _ in range(2):
            with pytest.raises(Error, match="disk has failed"):
                await cluster[0].eventual.counter("c").add()


@virtual
async def test_a_disk_that_fails_before_the_first_use_is_no_fault_of_the_caller(monkeypatch):
    def fail(storage):
        raise OSError("disk I/O error")

    monkeypatch.setattr(CopyStorage, "_open", fail)
    async with Cluster(1) as cluster:
        with pytest.raises(Unreachable, match="the disk of node n1 has failed: disk I/O error"):
            await cluster[0].eventual.counter("c").add()


@virtual
async def test_does_not_start_over_what_it_cannot_read():
    async with Cluster(1) as cluster:
        await cluster[0].eventual.counter("c").add()
        identity = cluster[0]._identity
        assert identity is not None
        assert identity.folder is not None
        file = identity.folder / COPIES_FILE
        cluster.kill(0)
        await cluster.advance(1)
        file.write_bytes(b"x" * 10000)
        with pytest.raises(ConfigError, match="move it away"):
            await cluster.start("n1")
        cluster.nodes.clear()
