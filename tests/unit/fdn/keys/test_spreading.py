import asyncio
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from fdn.coordination.key_value.metadata_store import MetadataStore
from fdn.errors import BadRequest, Conflict, NoQuorum
from fdn.keys.authorized import Authorized, AuthorizedKey
from fdn.keys.authorized_replication import KEY, AuthorizedSetReplicator, changes_authorized_set
from fdn.keys.key_files import KeyFolder, read_authorized, write_authorized
from fdn.keys.keyring import Keyring, KeyWatch
from fdn.runtime.membership.view import Member, Standing
from fdn.testing.clock import until

N1, N2, N3 = (AuthorizedKey("node", f"n{number}", bytes([number]) * 32) for number in (1, 2, 3))


def members(**standings: Standing) -> dict[str, Member]:
    fields: dict[str, Any] = {"status": "alive", "incarnation": (1, 0), "endpoints": {}, "tags": {}}
    return {name: Member(node=name, name=name, raft_status=it, **fields) for name, it in standings.items()}


class Store:
    """The one key of the cluster's store that matters here, and whoever waits for its next change."""

    def __init__(self) -> None:
        self.row: dict[str, Any] | None = None
        self.revision = 4
        self.changed = asyncio.Event()
        self.is_cut_off = False

    async def ask(self, request: str, payload: Mapping[str, Any]) -> Any:
        if self.is_cut_off:
            raise NoQuorum("1 of 3")
        if request == "fdn.kv.watch":
            while self.revision < payload["since"]:
                self.changed.clear()
                await self.changed.wait()
            return {"changes": [{"key": KEY, "now": self.row}], "next": self.revision + 1, "compacted": 0}
        if request == "fdn.kv.txn":
            (when,), (then,) = payload["when"], payload["then"]
            if when["modified"] != (self.row["modified"] if self.row else 0):
                return {"succeeded": False}
            self.put(then["value"])
            return {"succeeded": True, "revision": self.revision}
        assert payload["key"] == KEY
        return {"rows": [self.row] if self.row else [], "revision": self.revision}

    def put(self, value: bytes) -> None:
        self.revision += 1
        self.row = {"value": value, "modified": self.revision}
        self.changed.set()


class Rig:
    def __init__(self, path: Path, store: Store | None = None) -> None:
        folder = KeyFolder(path)
        folder.init()
        key_file = folder.issue(N1, b"s" * 32)
        folder.authorize(N2)
        self.path = path
        self.members = members(n1=Standing(), n2=Standing())
        self.ring = Keyring(str(key_file), lambda who, reason: None)
        self.store = store or Store()
        self.changes = asyncio.Semaphore(0)
        self.spreading = AuthorizedSetReplicator(
            self.ring,
            MetadataStore(self.store.ask),
            lambda: True,
            lambda: self.members,
            asyncio.get_running_loop(),
            self.changes.release,
        )


def test_a_change_on_one_node_spreads_to_every_node(tmp_path: Path):
    async def scenario() -> None:
        store = Store()
        one, two = Rig(tmp_path / "one", store), Rig(tmp_path / "two", store)
        assert await one.spreading.put(str(Authorized([N1, N2, N3]))) == 1
        async with asyncio.timeout(20):
            await two.changes.acquire()
        for rig in (one, two):
            assert rig.ring.refusal(N3.key) == ""
            rig.ring.persist()  # waits for whoever writes
            assert read_authorized(rig.path).entries == (N1, N2, N3)
            assert not rig.ring.reload()  # what was written is what is in force
        assert await one.spreading.put(await one.spreading.get()) == 2
        one.spreading.close()
        two.spreading.close()

    asyncio.run(scenario())


def test_a_slow_disk_delays_nobody_and_has_the_newest_in_the_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    async def scenario() -> None:
        loop, is_writing, may_write = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

        def write_late(folder: Path, authorized: Authorized) -> None:
            loop.call_soon_threadsafe(is_writing.set)
            assert threading.current_thread() is not threading.main_thread()
            assert may_write.wait(20)
            write_authorized(folder, authorized)

        monkeypatch.setattr("fdn.keys.keyring.write_authorized", write_late)
        rig = Rig(tmp_path / "one")
        first = asyncio.create_task(rig.spreading.put(str(Authorized([N1, N2, N3]))))
        await is_writing.wait()
        await rig.changes.acquire()
        assert rig.ring.refusal(N3.key) == ""  # in force before it is on disk
        second = asyncio.create_task(rig.spreading.put(str(Authorized([N1, N2], 1))))
        await rig.changes.acquire()
        assert rig.ring.refusal(N3.key)
        assert not first.done()
        assert not second.done()
        rig.spreading.close()
        may_write.set()
        assert (await first, await second) == (1, 2)
        assert read_authorized(rig.path).revision == 2

    asyncio.run(scenario())


def test_revisions_never_go_back(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    async def scenario() -> None:
        rig = Rig(tmp_path / "one")
        before = str(read_authorized(rig.path))
        assert await rig.spreading.put(str(Authorized([N1, N2, N3]))) == 1
        with pytest.raises(Conflict, match="made from revision 0"):
            await rig.spreading.put(before)
        assert not rig.ring.adopt_agreed(Authorized([N1], 1))
        (rig.path / "authorized").write_text(before)
        assert not rig.ring.reload()
        assert rig.ring.refusal(N3.key) == ""
        assert "has revision 0, and 1 is in force" in caplog.text
        loop = asyncio.get_running_loop()
        watch = KeyWatch(rig.ring, loop, lambda: None)
        watch._poll()
        watch.close()
        await until(lambda: read_authorized(rig.path).revision, "a thread writes the file")
        assert read_authorized(rig.path).revision == 1  # by it the node would go when it starts again
        rig.spreading.close()

    asyncio.run(scenario())


def test_a_set_that_would_end_the_cluster_is_refused(tmp_path: Path):
    async def scenario() -> None:
        rig = Rig(tmp_path / "one")
        for text in (str(Authorized([N1])), str(Authorized([N2, N3]))):
            with pytest.raises(BadRequest, match=r"exclude (this node|too many voters)"):
                await rig.spreading.put(text)
        with pytest.raises(BadRequest, match="not a valid authorised set: line 1"):
            await rig.spreading.put("nonsense")
        rig.store.is_cut_off = True
        with pytest.raises(NoQuorum):
            await rig.spreading.put(str(Authorized([N1, N2])))
        assert rig.store.row is None
        rig.spreading.close()

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("request_", "payload", "is_reserved"),
    [
        ("fdn.keys.put", "", True),
        ("fdn.keys.get", None, False),
        ("fdn.kv.txn", {"then": [{"op": "put", "key": KEY}]}, True),
        ("fdn.kv.txn", {"otherwise": [{"op": "delete", "key": KEY}]}, True),
        ("fdn.kv.txn", {"then": [{"op": "delete", "key": "", "prefix": True}]}, True),
        ("fdn.kv.txn", {"then": [{"op": "delete", "key": "fd", "prefix": True}]}, True),
        ("fdn.kv.txn", {"then": [{"op": "delete", "key": "fd"}, {"op": "get", "key": KEY}]}, False),
        ("fdn.kv.txn", {"then": [{"op": "put", "key": "color"}]}, False),
        ("fdn.kv.txn", {"then": 7}, False),
        ("fdn.kv.txn", [], False),
        ("fdn.kv.get", {"key": KEY}, False),
    ],
)
def test_node_only_requests_are_restricted_to_nodes(request_: str, payload: Any, is_reserved: bool):
    assert changes_authorized_set(request_, payload) is is_reserved


@pytest.mark.parametrize("own", [Standing(), Standing(role="leader", voters=("n1",))])
def test_the_keys_of_all_workers_can_be_revoked_at_once(tmp_path: Path, own: Standing):
    async def scenario() -> None:
        rig = Rig(tmp_path / "one")
        rig.members = members(n1=own, n2=Standing(stateless=True), n3=Standing(stateless=True))
        assert await rig.spreading.put(str(Authorized([N1]))) == 1
        rig.spreading.close()

    asyncio.run(scenario())
