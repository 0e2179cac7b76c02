"""Registers on replicas that the caller chooses: each operation says how many of them must answer."""

from collections.abc import Awaitable, Callable, Collection
from typing import Any, NamedTuple

from fdn.durations import Duration, to_seconds

__all__ = ("QuorumRegisters", "QuorumRow")


class QuorumRow(NamedTuple):
    """What was read.

    Attributes:
        value: See there.
        version: Of the write that made it; later ones are larger.
        said: What each replica held that answered in time, by name: (0, 0) is nothing.
    """

    value: bytes
    version: tuple[int, int]
    said: dict[str, tuple[int, int]]

    def __getitem__(self, field: Any) -> Any:
        return self._asdict()[field] if isinstance(field, str) else tuple.__getitem__(self, field)


class QuorumRegisters:
    """Values on N members, of which R must answer before a read and W must have a value before a write returns.

    ```python
    carts = node.quorum("carts", ["n1", "n2", "n3"])  # R = W = 2: a majority
    await carts.write("4711", b"...")
    row = await carts.read("4711")
    ```

    There is no leader: it goes on while R and W of the replicas can be reached, without a pause when one dies.

    Guaranteed where `r + w > N`: reads and writes are linearizable. A read sees each write that was over before it
    began, and no later read sees less. What was answered is on the disks of W replicas, as far as they have a
    `data_dir`; one without forgets when it is restarted, and W - 1 others must not.

    Not guaranteed: anything that depends on what was there before. There is no compare-and-set, no lock and no counter
    to be made of this: two who read and then write overwrite each other. `node.kv` can do that.

    Where `r + w <= N` a read may miss the last writes; which replicas are behind is found out, and repaired. With
    `sloppy` others stand in for replicas that cannot be reached and hand over what they keep for them afterwards: then
    one can write on both sides of a partition, as long as so many members are left at all. A read may miss what was
    written on the other side; afterwards the last write wins, by the clocks of the machines, and others are lost.

    Args:
        ask: Asks this node's control plane.
        name: Of these registers; a key means another register under another name.
        replicas: Names of members. All who use `name` must say the same; to move, copy to another name.
        r: How many must answer before a read; 0 takes a majority.
        w: How many must have a value before a write returns; the same.
        sloppy: See above.
    """

    def __init__(
        self,
        ask: Callable[[str, dict[str, Any], float | None], Awaitable[Any]],
        name: str,
        replicas: Collection[str],
        *,
        r: int = 0,
        w: int = 0,
        sloppy: bool = False,
    ) -> None:
        self._ask = ask
        self._fields = {"name": name, "replicas": [*replicas], "r": r, "w": w, "sloppy": sloppy}

    def __repr__(self) -> str:
        return f"<quorum registers {self._fields['name']!r} on {self._fields['replicas']}>"

    async def read(self, key: str, *, timeout: Duration | None = None) -> QuorumRow | None:
        """A register, or None if it was never written, or deleted.

        Args:
            key: Its key.
            timeout: Seconds; None takes `calls.timeout_s`.

        Raises:
            NoQuorum: Too few replicas answered in time; `facts["missing"]` names the others.
            Conflict: Others have named other replicas for these registers.
            BadRequest: There can be no such quorum.
        """
        found = await self._ask("fdn.quorum.read", self._fields | {"key": key}, to_seconds("timeout", timeout))
        if found["value"] is None:
            return None
        said = {replica: (stamp[0], stamp[1]) for replica, stamp in found["said"].items()}
        return QuorumRow(found["value"], (found["version"][0], found["version"][1]), said)

    async def write(self, key: str, value: bytes | str, *, timeout: Duration | None = None) -> tuple[int, int]:
        """Write a register; returns the version.

        Raises:
            NoQuorum: As `read`. `facts["maybe_carried_out"]` tells whether others may see it yet.
            Conflict: As `read`.
            BadRequest: As `read`; or the value is too large.
        """
        high, low = await self._ask(
            "fdn.quorum.write", self._fields | {"key": key, "value": value}, to_seconds("timeout", timeout)
        )
        return high, low

    async def delete(self, key: str, *, timeout: Duration | None = None) -> None:
        """Delete a register. Its replicas remember that, so it goes on taking a little room.

        Raises:
            As `write`.
        """
        await self._ask("fdn.quorum.write", self._fields | {"key": key, "value": None}, to_seconds("timeout", timeout))
