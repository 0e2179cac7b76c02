"""Groups on a virtual clock and an in-memory network, with real logs on a real disk."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import blake3
import pytest

from fdn.consensus.identity import LogIndex, NodeId, Term
from fdn.consensus.machine import (
    CloseSession,
    Command,
    Failure,
    Get,
    KeyValue,
    MachineLimits,
    OpenSession,
    Put,
    SessionCommand,
    Txn,
    TxnResult,
    encode_command,
)
from fdn.consensus.machine.machine import Machine
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.interface import RaftRole, RoleChanged
from fdn.consensus.raft.messages import AppendEntries, Entry, EntryKind, InstallSnapshot, Snapshot, encode
from fdn.consensus.raft.settings import RaftSettings
from fdn.consensus.storage.errors import StorageError, StorageFailed
from fdn.consensus.storage.interface import OpenedStorage, Storage, Write
from fdn.consensus.storage.memory import MemoryStorage
from fdn.consensus.storage.sqlite import SqliteStorage
from fdn.coordination.raft_group.raft_driver import RaftDriver
from fdn.coordination.raft_group.storage_driver import read_snapshot_state
from fdn.errors import Conflict, DeadlineExceeded, Error, NoQuorum, NotLeader
from fdn.runtime.loops.storage_thread import StorageThread
from fdn.scopes.background import settle
from fdn.testing import until, virtual

SETTINGS = RaftSettings(snapshot_after_entries=200, trailing_entries=20)
LATENCY_S = 0.001


class Member:
    """One node's part, which can be stopped and started again."""

    def __init__(self, cluster: "Cluster", name: str, founding: Snapshot) -> None:
        self.cluster = cluster
        self.name = NodeId(name)
        self.founding = founding
        self.changes: list[RoleChanged] = []
        self.group: RaftDriver
        self.thread: StorageThread[Write, OpenedStorage]
        self.is_up = False

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        storage = SqliteStorage(self.cluster.path / self.name, self.name, self.founding)
        self.thread = StorageThread(storage, self.name, loop, lambda error: self.group.storage_failed(error))
        opened = await self.thread.open()
        snapshot = opened.durable.snapshot
        state = read_snapshot_state(storage, snapshot) if snapshot.size else None
        self.group = RaftDriver(
            self.name,
            opened,
            self.thread,
            lambda peer, body: self.cluster.post(self.name, peer, body),
            loop,
            random.Random(f"{self.name}{self.cluster.seed}"),
            settings=SETTINGS,
            boottime=lambda: loop.time() + self.cluster.slept,
            on_changed=self.changes.append,
        )
        self.is_up = True
        self.group.start(state)

    async def stop(self) -> None:
        if self.is_up:
            self.is_up = False
            self.group.close()
            await self.thread.close()


class Cluster:
    """See the module."""

    def __init__(self, path: Path, names: str, seed: int = 1) -> None:
        self.path = path
        self.seed = seed
        self.slept = 0.0
        self.cut: set[str] = set()
        self.founding = Snapshot(LogIndex(0), Term(0), Configuration(tuple(NodeId(name) for name in names)))
        self.members = {name: Member(self, name, self.founding) for name in names}

    def post(self, sender: str, receiver: str, body: bytes) -> None:
        def arrive() -> None:
            member = self.members.get(receiver)
            if member is not None and member.is_up and not {sender, receiver} & self.cut:
                member.group.receive(NodeId(sender), body)

        asyncio.get_running_loop().call_later(LATENCY_S, arrive)

    async def leader(self) -> RaftDriver:
        def leading() -> list[RaftDriver]:
            up = [it for it in self.members.values() if it.is_up and it.name not in self.cut]
            return [it.group for it in up if it.group.status().role is RaftRole.LEADER]

        await until(leading, "somebody leads")
        return leading()[0]

    def name_of(self, group: RaftDriver) -> str:
        return next(name for name, member in self.members.items() if member.is_up and member.group is group)


Test = Callable[[Cluster], Coroutine[Any, Any, None]]


@asynccontextmanager
async def running(path: Path, names: str = "abc") -> AsyncIterator[Cluster]:
    cluster = Cluster(path, names)
    try:
        for member in cluster.members.values():
            await member.start()
        yield cluster
    finally:
        for member in cluster.members.values():
            await member.stop()


async def propose(group: RaftDriver, command: Command) -> Any:
    outcome = asyncio.get_running_loop().create_future()
    group.submit(encode_command(command), lambda it: settle(outcome, it))
    outcome.get_loop().call_soon(group.flush)
    return await asyncio.wait_for(outcome, 5.0)


async def open_session(group: RaftDriver, ttl_s: float = 10.0) -> LogIndex:
    number = await propose(group, OpenSession("test", ttl_s))
    assert isinstance(number, int)
    return LogIndex(number)


def put(session: LogIndex, sequence: int, key: str, value: bytes, ephemeral: bool = False) -> SessionCommand:
    return SessionCommand(session, sequence, sequence - 1, Txn(then=(Put(key, value, ephemeral),)))


def values(rows: tuple[KeyValue, ...]) -> list[bytes]:
    return [row.value for row in rows]


@virtual
async def _writes_and_reads(path: Path) -> None:
    async with running(path) as cluster:
        leader = await cluster.leader()
        session = await open_session(leader)
        done = await propose(leader, put(session, 1, "k", b"1"))
        assert isinstance(done, TxnResult)
        for member in cluster.members.values():  # a follower asks the leader when it may answer
            assert values(await member.group.get(Get("k"), 5.0)) == [b"1"]
        assert values(await leader.get(Get("k"), 5.0, lease=True)) == [b"1"]
        assert (values(leader.machine.get(Get("k"))), leader.machine.index) == ([b"1"], done.revision)
        again = await propose(leader, put(session, 1, "k", b"1"))
        assert again == done, "once, however often it is asked for"


def test_a_write_can_be_read_on_every_member(tmp_path: Path):
    _writes_and_reads(tmp_path)


@virtual
async def _who_does_not_lead(path: Path) -> None:
    async with running(path) as cluster:
        leader = await cluster.leader()
        await open_session(leader)
        follower = next(it.group for it in cluster.members.values() if it.group is not leader)
        with pytest.raises(NotLeader) as told:
            await propose(follower, OpenSession("test", 10.0))
        assert told.value.leader == cluster.name_of(leader)
        with pytest.raises(NotLeader):
            await follower.transfer(None, 5.0)
        follower.receive(NodeId("x"), b"nonsense")
        assert follower.malformed == 1


def test_a_follower_names_the_leader(tmp_path: Path):
    _who_does_not_lead(tmp_path)


@virtual
async def _restart(path: Path) -> None:
    async with running(path) as cluster:
        leader = await cluster.leader()
        session = await open_session(leader, 600.0)
        for sequence in range(1, 400):  # beyond a snapshot
            await propose(leader, put(session, sequence, f"k{sequence % 50}", b"%d" % sequence))
        assert any(cluster.path.rglob("snapshot-0*"))
        for member in cluster.members.values():
            await member.stop()
        for member in cluster.members.values():
            await member.start()
        leader = await cluster.leader()
        assert values(await leader.get(Get("k49"), 5.0)) == [b"399"]
        assert len(await leader.get(Get("k", prefix=True), 5.0)) == 50
        answer = await propose(leader, put(session, 399, "k49", b"399"))
        assert isinstance(answer, TxnResult), "sessions survive with what was answered"


@pytest.mark.long
def test_everything_is_there_after_all_were_stopped(tmp_path: Path):
    _restart(tmp_path)


@virtual
async def _failover(path: Path) -> None:
    async with running(path) as cluster:
        leader = await cluster.leader()
        session = await open_session(leader)
        await propose(leader, put(session, 1, "k", b"1"))
        former = cluster.members[cluster.name_of(leader)]
        await former.stop()
        for member in cluster.members.values():
            if member.is_up:
                member.group.on_peer_lost(former.name)
        leader = await cluster.leader()
        assert cluster.members[cluster.name_of(leader)].changes[-1].role is RaftRole.LEADER
        await propose(leader, put(session, 2, "k", b"2"))
        await former.start()
        assert values(await former.group.get(Get("k"), 5.0)) == [b"2"]


def test_another_leads_when_the_leader_is_gone(tmp_path: Path):
    _failover(tmp_path)


@virtual
async def _no_quorum(path: Path) -> None:
    async with running(path) as cluster:
        leader = await cluster.leader()
        session = await open_session(leader)
        others = [name for name, it in cluster.members.items() if it.group is not leader]
        cluster.cut |= set(others)
        leader.submit(encode_command(put(session, 1, "k", b"1")), bool)
        leader.flush()
        with pytest.raises((NoQuorum, Error)) as told:
            await leader.get(Get("k"), 0.2)
        assert isinstance(told.value, DeadlineExceeded | NoQuorum)
        await until(lambda: leader.status().role is not RaftRole.LEADER, "it steps down")
        with pytest.raises(NoQuorum, match="none of a, b, c leads"):
            await leader.get(Get("k"), 1.0)
        cluster.cut.clear()
        leader = await cluster.leader()
        await propose(leader, put(session, 1, "k", b"1"))
        assert values(await leader.get(Get("k"), 5.0)) == [b"1"], "once, whether or not it was carried out before"


def test_without_a_majority_nothing_is_decided_and_the_caller_is_notified(tmp_path: Path):
    _no_quorum(tmp_path)


@virtual
async def _sessions(path: Path) -> None:
    async with running(path) as cluster:
        leader = await cluster.leader()
        kept, silent = await open_session(leader, 3.0), await open_session(leader, 3.0)
        await propose(leader, put(kept, 1, "kept", b"", ephemeral=True))
        await propose(leader, put(silent, 1, "silent", b"", ephemeral=True))
        for _ in range(5):
            await asyncio.sleep(1.0)
            assert leader.renew(kept)
        assert not leader.renew(silent)
        assert [row.key for row in leader.machine.get(Get("", prefix=True))] == ["kept"]
        told = await propose(leader, put(silent, 2, "silent", b""))
        assert isinstance(told, Failure)
        await leader.transfer(None, 5.0)
        await until(lambda: leader.status().role is not RaftRole.LEADER)
        assert not leader.renew(kept), "only the leader renews"
        leader = await cluster.leader()
        assert leader.renew(kept), "and the next one gives everybody the whole time again"
        await propose(leader, CloseSession(kept))
        assert leader.machine.get(Get("", prefix=True)) == ()


def test_sessions_end_by_silence_and_what_is_ephemeral_of_them_goes(tmp_path: Path):
    _sessions(tmp_path)


@virtual
async def _newcomer(path: Path) -> None:
    async with running(path) as cluster:
        leader = await cluster.leader()
        session = await open_session(leader, 600.0)
        for sequence in range(1, 300):
            await propose(leader, put(session, sequence, "k", b"%d" % sequence))
        newcomer = cluster.members["d"] = Member(cluster, "d", Snapshot(LogIndex(0), Term(0)))
        await newcomer.start()
        voters = [NodeId(name) for name in "abcd"]
        await leader.change_members(voters, [], 10.0)
        assert set(leader.status().configuration.voters) == set(voters)
        assert newcomer.group.status().snapshot_index > 0, "it was behind what the log still held"
        assert values(await newcomer.group.get(Get("k"), 5.0)) == [b"299"]
        with pytest.raises(Error, match="no voters would be left"):
            await leader.change_members([], [], 5.0)
        first = asyncio.create_task(leader.change_members(voters[:3], [], 10.0))
        await asyncio.sleep(0)
        with pytest.raises(Conflict, match="under way"):
            await leader.change_members(voters, [], 10.0)
        await first


def test_a_newcomer_is_sent_a_snapshot_and_votes(tmp_path: Path):
    _newcomer(tmp_path)


@virtual
async def _bad_disk(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(path) as cluster:
        leader = await cluster.leader()
        session = await open_session(leader)
        storage = cluster.members[cluster.name_of(leader)].thread._storage

        def fails(*_: object) -> None:
            raise StorageFailed("Input/output error")

        monkeypatch.setattr(storage, "write", fails)
        with pytest.raises(Error):
            await propose(leader, put(session, 1, "k", b"1"))
        assert leader.status().role is RaftRole.STOPPED
        other = await cluster.leader()
        assert other is not leader
        await propose(other, put(session, 1, "k", b"1"))
        with pytest.raises(Error, match="has ended"):
            await propose(leader, put(session, 2, "k", b"2"))


def test_a_node_whose_disk_fails_stops_leading(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    _bad_disk(tmp_path, monkeypatch)


@virtual
async def _closing(path: Path) -> None:
    async with running(path, "a") as cluster:
        leader = await cluster.leader()
        session = await open_session(leader)
        asked = asyncio.create_task(propose(leader, put(session, 1, "k", b"1")))
        await asyncio.sleep(0)
        leader.close()
        with pytest.raises(Error, match="this node stopped"):
            await asked
        with pytest.raises(Error, match="has ended"):
            await leader.get(Get("k"), 5.0)
        leader.close()


def test_waiters_are_notified_when_the_group_closes(tmp_path: Path):
    _closing(tmp_path)


@virtual
async def _clock(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with running(path) as cluster:
        await cluster.leader()
        cluster.slept = 3600.0
        await asyncio.sleep(1.0)
        leader = await cluster.leader()
        await open_session(leader)
        assert "the clock jumped by 3600.000 s" in caplog.text


def test_a_machine_that_slept_is_noticed(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    _clock(tmp_path, caplog)


FOUNDERS = Configuration((NodeId("a"), NodeId("b"), NodeId("c")))


class SlowFiles:
    """A storage whose log is written at once, while what is asked about snapshots waits until `work_off`."""

    def __init__(self) -> None:
        self.storage = MemoryStorage(Snapshot(LogIndex(0), Term(0), FOUNDERS))
        self.jobs: list[Callable[[], None]] = []

    def write(self, write: Write, done: Callable[[], None] = lambda: None) -> None:
        self.storage.write([write])
        asyncio.get_running_loop().call_soon(done)

    def run_snapshot_job(self, job: Callable[[Storage], Any], done: Callable[[Any], None]) -> None:
        def work() -> None:
            try:
                result = job(self.storage)
            except StorageError as error:
                result = error
            done(result)

        self.jobs.append(work)

    def work_off(self) -> None:
        jobs, self.jobs = self.jobs, []
        for job in jobs:
            job()


def follower(files: SlowFiles) -> RaftDriver:
    loop = asyncio.get_running_loop()
    opened = files.storage.open()
    group = RaftDriver(NodeId("c"), opened, files, lambda *_: None, loop, random.Random(1), boottime=loop.time)
    group.start()
    return group


def filler(index: int, term: int = 1) -> Entry:
    return Entry(LogIndex(index), Term(term), EntryKind.EMPTY)


def whole_snapshot(index: int) -> bytes:
    machine = Machine(MachineLimits())
    for number in range(1, index + 1):
        machine.apply(filler(number))
    data = b"".join(machine.dump())
    snapshot = Snapshot(LogIndex(index), Term(1), FOUNDERS, len(data), blake3.blake3(data).digest())
    return encode(InstallSnapshot(Term(1), snapshot, 0, data))


@virtual
async def _slow_load() -> None:
    files = SlowFiles()
    group = follower(files)
    group.receive(NodeId("a"), whole_snapshot(5))
    await asyncio.sleep(0.01)
    # Another is elected, and goes on: what it sends is on the disk before the snapshot is loaded.
    more = AppendEntries(Term(2), LogIndex(5), Term(1), LogIndex(6), (filler(6, 2),))
    group.receive(NodeId("b"), encode(more))
    await asyncio.sleep(0.01)
    assert (group.status().stable_index, group.machine.index) == (6, 0)
    files.work_off()
    assert group.machine.index == 6
    group.close()


def test_nothing_is_applied_before_the_snapshot_that_it_follows_is_loaded():
    _slow_load()


@virtual
async def _overtaken() -> None:
    files = SlowFiles()
    group = follower(files)
    for index in (5, 9):
        group.receive(NodeId("a"), whole_snapshot(index))
        await asyncio.sleep(0.01)
    files.work_off()  # the first of them is not there any more
    assert group.status().role is RaftRole.FOLLOWER
    assert group.machine.index == 9
    group.close()


def test_a_snapshot_that_a_newer_one_replaces_before_it_is_loaded_is_not_missed():
    _overtaken()


@virtual
async def _ends_sessions_later(path: Path) -> None:
    async with running(path) as cluster:
        leader = await cluster.leader()
        session = await open_session(leader, 0.3)
        other = next(name for name in "abc" if name != cluster.name_of(leader))
        await asyncio.sleep(0.29)
        cluster.cut.add(other)
        handing_over = asyncio.create_task(leader.transfer(NodeId(other), 5.0))
        await asyncio.sleep(0.02)
        assert session in leader.machine.sessions, "nothing gets into the log just now"
        await until(lambda: session not in leader.machine.sessions, "it ends all the same")
        await asyncio.gather(handing_over, return_exceptions=True)


def test_a_session_whose_end_is_refused_ends_later(tmp_path: Path):
    _ends_sessions_later(tmp_path)
