"""The hooks that a part implements for `fdn backup` and `fdn restore`. All hooks run on the user's loop.

A backup first calls `copy` on each part, while writes continue. It then makes the *cut*, a consistent point across all
parts, with `hold`, `mark` and `release`. Finally, `export` yields the changes between the copy and the cut.

A restore calls `conflicts` and `prepare`, passes each record to `restore`, and ends with `verify` and `commit`.
"""

import fnmatch
import math
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec

from fdn.errors import Corrupt, NotFound
from fdn.parts import resolve

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = (
    "KEYS",
    "PAGE_BYTES",
    "SHARED",
    "VOID",
    "BackupRecord",
    "BackupRow",
    "BackupRun",
    "PartBackup",
    "is_named",
    "lost_in_restore",
    "paged",
    "row_bytes",
)

KEYS: Final = "kv"  # the item whose single keys can be selected too, as `kv/KEY`
VOID: Final = "void"  # the kind of a record that withdraws the earlier records of its item
SHARED: Final = "outbox"  # the item that a restore selects together with any other item of its part
PAGE_BYTES: Final = 256 * 1024
# The assumed overhead of one row in memory, beyond its key and value.
_ROW_BYTES: Final = 64
_REQUEST_TIMEOUT_S: Final = 10.0

BackupRow: TypeAlias = tuple[str, bytes | None]


class BackupRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One record of a backup: a page of rows that belong to one item of one part.

    Attributes:
        part: The part whose hook restores the record.
        name: The item, as `fdn restore --only` selects it, such as `streams/orders`.
        kind: The record's type, which only its part interprets.
        rows: The data, as (key, value) pairs.
        count: The number of keys, events or other entries that the record adds to its item.
    """

    part: str
    name: str
    kind: str = ""
    rows: list[BackupRow] = []
    count: int = 0


def is_named(name: str, pattern: str) -> bool:
    """Return whether a pattern of `--only` selects a name: the name itself, a folder above it, or a glob."""
    return f"{name}/".startswith(f"{pattern}/") or fnmatch.fnmatchcase(name, pattern)


def lost_in_restore(what: str) -> Corrupt:
    """Return the error for restored data that cannot be read back."""
    return Corrupt(
        f"the restored {what} are missing, or differ from the backup",
        hint="check the nodes' disks with `fdn doctor`, and repeat the restore",
    )


def row_bytes(row: BackupRow) -> int:
    """Return a row's size with its overhead in memory."""
    return len(row[0]) + len(row[1] or b"") + _ROW_BYTES


def paged(rows: Iterable[BackupRow], rows_max: int = 2**31) -> Iterator[list[BackupRow]]:
    """Yield lists of at most `PAGE_BYTES`. A larger row has a list of its own."""
    page, size = list[BackupRow](), 0
    for row in rows:
        more = row_bytes(row)
        if page and (size + more > PAGE_BYTES or len(page) >= rows_max):
            yield page
            page, size = [], 0
        page.append(row)
        size += more
    if page:
        yield page


class BackupRun:
    """One backup or restore on one node.

    Attributes:
        cut: The id of the current attempt at the cut.
        notes: Sentences for the operator about what the run has left out.
        only: The patterns that select what a restore writes; empty for everything.
        floor: A number above every token and sequence number that the backed-up cluster has issued until now.
        is_same_cluster: Whether a restore writes a backup of this same cluster.
        is_repeated: Whether a restore repeats an unfinished one, without `--replace`.
        keeps_after: The revision after which new keys and queue items outlive a restore. With `--replace`, none does.
        backup_revision: The revision at the cut of the backup that a restore writes.
        partition_items: The items of the partitions that this restore and its unfinished predecessors select.
        requester: The public key that has requested the run; None without keys.
    """

    def __init__(self, kernel: "Kernel", id: str) -> None:
        self.kernel = kernel
        self.id = self.cut = id
        self.notes: list[str] = []
        self.only: Collection[str] = ()
        self.floor = 0
        self.is_same_cluster = False
        self.is_repeated = False
        self.keeps_after: float = math.inf
        self.backup_revision = 0
        self.partition_items: list[str] = []
        self.requester: bytes | None = None
        self._hooks: dict[str, PartBackup] = {}

    def hook(self, part: str) -> "PartBackup":
        """Return a part's hooks for this run.

        Raises:
            NotFound: The part has no hooks.
        """
        if part not in self._hooks:
            declared = self.kernel.parts.declared.get(part)
            if declared is None or not declared.backup:
                raise NotFound(f"this version of fdn cannot back up or restore {part[:100]!r}", hint="upgrade fdn")
            self._hooks[part] = resolve(declared.backup)(self, part)
        return self._hooks[part]

    def hooks(self) -> "list[PartBackup]":
        """Return the hooks of all parts, in the order of `fdn.parts`."""
        return [self.hook(name) for name, each in self.kernel.parts.declared.items() if each.backup]

    def wants(self, name: str) -> bool:
        """Return whether a restore writes the item or key with this name."""
        return not self.only or any(is_named(name, pattern) for pattern in self.only)


class PartBackup:
    """One part's hooks for one backup or restore. Every hook has a default."""

    def __init__(self, run: BackupRun, part: str) -> None:
        self.run, self.kernel, self.part = run, run.kernel, part

    # -- a backup

    async def copy(self) -> AsyncIterator[BackupRecord]:
        """Yield the bulk of the data, while writes go on."""
        for record in list[BackupRecord]():
            yield record

    def is_data(self, record: BackupRecord) -> bool:
        """Return whether a record holds users' data. A new cluster writes some records by itself."""
        return record.count > 0

    async def keep_alive(self) -> None:
        """Renew the state that other members keep for this backup.

        It runs every few seconds, even if the reader of the backup stalls.
        """

    async def hold(self) -> None:
        """Pause commits, and record their position. The pause must end by itself if `release` is never called."""

    async def mark(self) -> None:
        """Record the state of data that cannot be paused. All parts are paused at this moment."""

    async def release(self) -> bool:
        """Resume commits. Return whether the pause has lasted until now; otherwise the cut is retried."""
        return True

    async def export(self) -> AsyncIterator[BackupRecord]:
        """Yield the records that bring the copied data to the cut."""
        for record in list[BackupRecord]():
            yield record

    # -- a restore

    async def conflicts(self, names: Collection[str]) -> list[str]:
        """Return the items among `names` that hold data in this cluster. Change nothing."""
        return []

    async def endangered(self, used: list[str]) -> list[str]:
        """Return the items among `used`, the result of `conflicts`, that accept writes which a restore discards."""
        return used

    async def leftovers(self, names: Collection[str]) -> list[str]:
        """Return the items that an unfinished restore has left closed, and that `prepare` must remove. Change nothing.

        Args:
            names: This restore's items of the part.
        """
        return []

    async def prepare(self, names: Collection[str]) -> None:
        """Remove the present data of these items."""

    async def restore(self, record: BackupRecord) -> None:
        """Store a record durably. Records come in the order of the backup."""
        raise NotFound(f"part {self.part} cannot restore {record.name[:100]!r}", hint="upgrade fdn")

    async def prune(self) -> None:
        """Remove the present data that `prepare` has left in service, and that no record has replaced."""

    async def verify(self) -> AsyncGenerator[None]:
        """Read the restored data back, and yield after each chunk. Raise `lost_in_restore` if some is missing."""
        # The empty loop makes this default an async generator, as in `copy` and `export`.
        for _ in ():
            yield

    async def commit(self) -> None:
        """Put the restored data into service."""

    # -- between members

    async def send_request(
        self, node: str, verb: str, payload: Any = None, timeout_s: float = _REQUEST_TIMEOUT_S
    ) -> Any:
        """Call `handle_request` on a member, which may be this node, and return its result.

        The payload and the result must each stay below 2 MiB.
        """
        fields = {"id": self.run.id, "part": self.part, "verb": verb, "payload": payload}
        return await self.kernel.host.run(
            self.kernel.control.send_request(node, "fdn.backup.member", fields, timeout_s)
        )

    async def ask_all(self, verb: str, payload: Any = None) -> list[Any]:
        """Call `handle_request` on every member, and return the results of those that reply."""
        fields = {"id": self.run.id, "part": self.part, "verb": verb, "payload": payload}
        result = await (await self.kernel.load("backup")).ask_all(
            "fdn.backup.member", fields, timeout_s=_REQUEST_TIMEOUT_S
        )
        return list(result.answers.values())

    async def handle_request(self, verb: str, payload: Any) -> Any:
        """Handle a request of the member that leads the run. This object is kept while its requests continue."""
        raise NotFound(f"part {self.part} has no backup request {verb[:100]!r}", hint="upgrade fdn")
