"""The faults of `soak streams` and `soak tasks`, and the repairs that the manual prescribes for them."""

import contextlib
import itertools
import random
import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, ClassVar, Final

from fdn.errors import Error
from fdn.sync import Client
from fdn.testing import NodeProcess, ProcessCluster, eventually
from tools.runs import say
from tools.soaks.streams_app import FROZEN

__all__ = ("ENVIRONMENT", "StoreFaults", "StreamFaults")

ENVIRONMENT: Final = {"FDN_STREAMING__REPAIR_AFTER_S": "3", "FDN_CONSUMERS__TIMEOUT_S": "4"}
_TRAFFIC_S: Final = 1.5  # between the steps of one fault
_ALONE_S: Final = 3.0  # for which a damaged and a lagging copy run without the intact one
_FROZEN_DISK_S: Final = 16.0  # longer than a failover may take
_FROZEN_CONSUMER_S: Final = 8.0
_MEND_S: Final = 120.0


class StoreFaults:
    """Three storing nodes, two subscribers and two publishers. The publishers have no disk.

    Attributes:
        STORE: The stem of the files that hold the logs under test.
        APPS: The module with the apps `store`, `subscriber` and `publisher`.
        kills: The name of each node that was killed alone, and the time.
        flipped: The names of the files in which a bit was flipped.
        repairs: How often an operator had to move a damaged file away.
    """

    STORE: ClassVar[str]
    APPS: ClassVar[str]

    def __init__(self, cluster: ProcessCluster, rng: random.Random) -> None:
        self._cluster = cluster
        cluster.environment["FDN_CLUSTER"] = cluster.name
        self._rng = rng
        self._names = (f"store{number}" for number in itertools.count(1))
        self.flipped: set[str] = set()
        self.repairs = 0
        self.kills: list[tuple[str, float]] = []
        self.stores = cluster.start(
            3, "--expect", "3", app=f"{self.APPS}:store", names=list(itertools.islice(self._names, 3))
        )
        with self.stores[0].client() as client:
            self._create(client)
            client.eventual.counter("soaks").add(1)  # creates copies.sqlite
        self._command("config", "set", "soak.step=1")
        (settings := cluster.folder / "subscriber.toml").write_text("[streaming]\nstores = false\n")
        self.subscribers = cluster.start(
            2, "--config", str(settings), app=f"{self.APPS}:subscriber", names=("billing1", "billing2")
        )
        self.publishers = cluster.start(
            2, "--stateless", "--data-dir", "", app=f"{self.APPS}:publisher", names=("shop1", "shop2")
        )

    def lap(self) -> Iterator[tuple[str, Callable[[], None]]]:
        """Yield the kind and the action of each fault. Call `mend` after each action."""
        yield "restart_publisher", lambda: self._restart(self._rng.choice(self.publishers))
        yield "kill_leader", lambda: self._restart(self._roles()[0])
        yield "kill_subscriber", lambda: self._restart(self._rng.choice(self.subscribers))
        yield "freeze_consumer", self._freeze_consumer
        yield "freeze_disk", self._freeze_disk
        yield "damage_last_copies", self._damage_last_copies
        yield "restore_directory", self._restore_directory
        for name in self._file_names():
            yield "flip_bit", lambda name=name: self._flip_bit(name)  # type: ignore[misc]
        yield "kill_all", lambda: self._restart(*self.stores, *self.subscribers, *self.publishers)
        for node in list(self.stores):
            yield "replace_machine", lambda node=node: self._replace(node)  # type: ignore[misc]

    def mend(self) -> None:
        """Repair each damaged store, and wait until three copies and their nodes' Raft logs have caught up."""

        def is_whole() -> bool:
            if not (logs := self._described()):
                return False
            problem = ", ".join(it.problem for it in logs)
            for node in self.stores:
                if f"the store of {node.name} is damaged" in problem and self._is_damaged(node):
                    self.repairs += 1
                    node.stop()
                    for file in self.folder_of(node).glob(f"{self.STORE}.*"):
                        file.unlink()
                    node.start()
            is_fed = all(len(it.holders) == 3 and max(it.behind.values(), default=0) < 100 for it in logs)
            is_well = all("reports diverged" in it for it in problem.split(", ") if it)  # the end counts incidents
            return is_well and is_fed and self._log_holders() >= {node.id for node in self.stores}

        try:
            eventually(f"the {self.STORE} and consensus have three working copies", is_whole, _MEND_S)
        except AssertionError as error:
            error.add_note(f"current Raft logs: {self._log_holders()}; {self.STORE}: {self._described()}")
            raise

    def folder_of(self, node: NodeProcess) -> Path:
        """Return a storing node's `data_dir`."""
        return self._cluster.folder / f"{node.name}.data"

    # -- the faults

    def _restart(self, *nodes: NodeProcess) -> None:
        if len(nodes) == 1:
            self.kills.append((nodes[0].name, time.monotonic()))
        _kill(*nodes)
        time.sleep(self._rng.choice((0.0, _TRAFFIC_S)))  # without a pause, the restart races the failover
        for node in nodes:
            node.start()

    def _freeze_consumer(self) -> None:
        node = self._rng.choice(self.subscribers)
        node.pause()
        time.sleep(_FROZEN_CONSUMER_S)
        node.resume()

    def _freeze_disk(self) -> None:
        switch = Path(f"{self.folder_of(self._roles()[0])}{FROZEN}")
        switch.touch()
        time.sleep(_FROZEN_DISK_S)
        switch.unlink()

    def _damage_last_copies(self) -> None:
        """Flip a bit among the newest writes of one of the two copies that hold them."""
        intact, damaged, lagging = self._roles()
        wal = self.folder_of(damaged) / f"{self.STORE}.db-wal"
        damaged.restart()  # empties the write-ahead log
        self.mend()
        lagging.stop()
        size = wal.stat().st_size
        self._lose_writes(intact, damaged, lagging, lambda: self._flip(wal, size))

    def _restore_directory(self) -> None:
        intact, restored, lagging = self._roles()
        folder, backup = self.folder_of(restored), self._cluster.folder / "backup"
        restored.stop()
        shutil.copytree(folder, backup)
        restored.start()
        self.mend()
        lagging.stop()

        def put_back() -> None:
            shutil.rmtree(folder)
            backup.rename(folder)

        self._lose_writes(intact, restored, lagging, put_back)

    def _lose_writes(
        self, intact: NodeProcess, victim: NodeProcess, lagging: NodeProcess, harm: Callable[[], object]
    ) -> None:
        time.sleep(2 * _TRAFFIC_S)
        _kill(intact, victim)
        harm()
        victim.start()
        lagging.start()
        time.sleep(_ALONE_S)
        intact.start()

    def _flip_bit(self, name: str) -> None:
        holders = [node for node in self.stores if any(self.folder_of(node).glob(name))]
        if not holders:
            return
        folder = self.folder_of(node := self._rng.choice(holders))
        say(f"soak: a bit flips in {name} of {node.name}")
        if name.endswith("-wal"):
            node.kill()
        else:
            node.stop()  # moves the write-ahead logs into their databases
        if self._flip(self._rng.choice(sorted(folder.glob(name))), 0):
            self.flipped.add(name)
        try:
            node.start()
        except AssertionError:
            if node.runs or str(folder) not in node.log[-4000:]:
                raise
            self.repairs += 1  # the node has named the damaged file, and has not started
            shutil.rmtree(folder)
            node.start()
        time.sleep(_TRAFFIC_S)  # until the node has verified its store

    def _replace(self, old: NodeProcess) -> None:
        self.stores += self._cluster.start(1, app=f"{self.APPS}:store", names=[next(self._names)])
        self._command("retire", old.name, "--yes")
        old.kill()
        shutil.rmtree(self.folder_of(old))
        self.stores.remove(old)

    # -- the operator's tools

    def _command(self, *words: str) -> None:
        done = self._cluster.command(
            *words, "--timeout", "2m", "--join", self.stores[-1].endpoint, timeout_s=2 * _MEND_S
        )
        if done.returncode:
            raise AssertionError(f"fdn {' '.join(words)} has failed: {done.stderr}")

    def _file_names(self) -> list[str]:
        """Return a pattern for each kind of file that has content."""
        names = set()
        for folder in map(self.folder_of, self.stores):
            for path in folder.rglob("*"):
                with contextlib.suppress(FileNotFoundError):
                    if path.is_file() and path.stat().st_size and path.name != "lock" and path.suffix != ".new":
                        names.add(re.sub(r"(?<=metrics/).*|(?<=snapshot-).*", "*", str(path.relative_to(folder))))
        return sorted(names)

    def _flip(self, file: Path, start: int) -> bool:
        """Flip one bit in a byte that is in use, from the offset `start` on if the file is that long."""
        content = bytearray(file.read_bytes())
        start = start if start < len(content) else 0
        if used := [at for at in range(start, min(len(content), start + 2**20)) if content[at]]:
            content[self._rng.choice(used)] ^= 1 << self._rng.randrange(8)
            file.write_bytes(content)
        return bool(used)

    def _create(self, client: Client) -> None:
        """Create the logs."""
        raise NotImplementedError

    def _describe(self, client: Client) -> Sequence[Any]:
        """Return `leader`, `holders`, `behind` and `problem` of each log. The faults aim at the first log."""
        raise NotImplementedError

    def _described(self) -> Sequence[Any]:
        with contextlib.suppress(Error), self._rng.choice(self.stores).client() as client:
            return self._describe(client)
        return ()

    def _roles(self) -> list[NodeProcess]:
        """Return the first log's leader, and then its followers."""
        leader = eventually("the log has a leader", lambda: next((it.leader for it in self._described()), ""))
        return sorted(self.stores, key=lambda node: node.name != leader)

    def _is_damaged(self, node: NodeProcess) -> bool:
        with node.client() as client:
            return any(
                it.kind == "store_damaged" and it.subject == f"{self.STORE}@{node.name}" for it in client.problems.ls()
            )

    def _log_holders(self) -> set[str]:
        with contextlib.suppress(Error), self.stores[-1].client() as client:
            peers = client.call("fdn.raft.peers", channel="coordination")
            return {it["node"] for it in peers if it["behind"] == 0}
        return set()


class StreamFaults(StoreFaults):
    """The faults around the stream `orders`."""

    STORE, APPS = "streams", "tools.soaks.streams_app"

    def _create(self, client: Client) -> None:
        client.streams.create("orders", ["orders.>"], copies=3, dedup_window="10m")

    def _describe(self, client: Client) -> Sequence[Any]:
        return [client.streams.info("orders")]


def _kill(*nodes: NodeProcess) -> None:
    for node in nodes:
        node.send_signal(signal.SIGKILL)
    for node in nodes:
        node.wait()
