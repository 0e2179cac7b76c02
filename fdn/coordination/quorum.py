"""`node.quorum`: leaderless registers on replicas that the caller chooses, with read and write quorums."""

from collections.abc import Collection
from typing import Any, NamedTuple

from fdn.coordination.eventual import SendRequest
from fdn.system_requests.handle import Handle
from fdn.values.durations import Duration, to_seconds
from fdn.values.raw_values import bytes_of, valid_text

__all__ = ("QuorumRegisters", "QuorumRow")


class QuorumRow(NamedTuple):
    """The result of a quorum read.

    Attributes:
        value: The register's value.
        version: The version of the write. Later writes have larger versions.
        said: The version on each replica that answered, by name; `(0, 0)` means no value.
    """

    value: bytes
    version: tuple[int, int]
    said: dict[str, tuple[int, int]]

    def __getitem__(self, field: Any) -> Any:
        return self._asdict()[field] if isinstance(field, str) else tuple.__getitem__(self, field)


class QuorumRegisters(Handle):
    """Leaderless registers on N replicas, with a read quorum `r` and a write quorum `w`.

    ```python
    carts = node.quorum("carts", ["n1", "n2", "n3"])  # R = W = 2: a majority
    await carts.write("4711", b"...")
    row = await carts.read("4711")
    ```

    A replica's failure causes no pause while the quorums stay reachable.

    With `r + w > N`, reads and writes are linearizable. An acknowledged write is on the disks of `w` replicas. A node
    without `data_dir` is no replica.

    Registers have no compare-and-set, so concurrent read-modify-write cycles overwrite each other. Use `node.kv` for
    locks and counters.

    With `r + w <= N`, a read can miss recent writes, and stale replicas are repaired later. With `sloppy`, other
    members stand in for unreachable replicas, with hinted handoff. Each side of a partition with enough members can
    then write. Reads can miss the other side's writes, and the last write by wall clock wins.
    """

    def __init__(
        self, ask: SendRequest, name: str, replicas: Collection[str], *, r: int = 0, w: int = 0, sloppy: bool = False
    ) -> None:
        self._send_request = ask
        self._fields = {"name": name, "replicas": [*replicas], "r": r, "w": w, "sloppy": sloppy}

    def __repr__(self) -> str:
        return f"<quorum registers {self._fields['name']!r} on {self._fields['replicas']}>"

    async def read(self, key: str, *, timeout: Duration | None = None) -> QuorumRow | None:
        """Read a register from `r` replicas. Return None if it is unwritten or deleted.

        Raises:
            NoQuorum: Too few replicas answered within `timeout`. `facts["missing"]` names the silent replicas.
            Conflict: Another user has given these registers different replicas.
            BadRequest: The quorum sizes are impossible.
        """
        found = await self._request("fdn.quorum.read", key, timeout)
        if found["value"] is None:
            return None
        versions = {replica: (stamp[0], stamp[1]) for replica, stamp in found["said"].items()}
        return QuorumRow(found["value"], (found["version"][0], found["version"][1]), versions)

    async def write(self, key: str, value: bytes | str, *, timeout: Duration | None = None) -> tuple[int, int]:
        """Write a register to `w` replicas, and return its version.

        Raises:
            NoQuorum: Too few replicas answered. `facts["maybe_carried_out"]` tells whether the write may still appear.
            Overloaded: Too many replicas are full.
            Conflict: Another user has given these registers different replicas.
            BadRequest: The quorum sizes are impossible, or the value is too large.
        """
        high, low = await self._request("fdn.quorum.write", key, timeout, value=bytes_of(value))
        return high, low

    async def delete(self, key: str, *, timeout: Duration | None = None) -> None:
        """Delete a register. The replicas keep a small tombstone. Raises the errors of `write`."""
        await self._request("fdn.quorum.write", key, timeout, value=None)

    async def _request(self, name: str, key: str, timeout: Duration | None, **fields: Any) -> Any:
        payload = {**self._fields, "key": valid_text("the key", key), **fields}
        return await self._send_request(name, payload, to_seconds("timeout", timeout))
