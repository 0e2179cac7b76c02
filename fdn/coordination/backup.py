"""Backup and restore of consensus: keys with their expiry, job queues, semaphore sizes, and the authorised keys.

A backup exports a cut: the state of the leader's state machine at one revision. Sessions, locks and ephemeral keys end
with their cluster, and are not saved. A restore makes the revisions skip ahead to `BackupRun.floor`, and with them all
fencing tokens and sequences. That floor exceeds every token that the backed-up cluster has issued.

`BackupRecord.kind` holds the expiry time in a record of keys (empty for permanent keys), and the size in a semaphore's
record.

A restore calls these hooks of `PartBackup`:

- `conflicts` names existing keys and filled queues that the restore selects.
- `prepare` skips the revisions ahead, and lists the existing keys that the restore selects.
- `restore` writes one record. It leaves out expired keys, and only remembers the authorised keys.
- `prune` deletes the listed keys that no record has replaced. So a running program never misses a key of the backup.
  It spares the keys that were created after `BackupRun.keeps_after`, as `restore` spares such queue items.
- `verify` reads the restored keys back.
- `commit` applies the authorised keys, if `--only` names them. They may readmit a key that was revoked since.
"""

import asyncio
import itertools
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Iterator
from typing import Any, Final

import msgspec

from fdn.consensus.claims import ClaimKind, Item, ResizeSemaphore
from fdn.consensus.claims.wait_queue import ClaimQueue
from fdn.consensus.machine import Delete, KeyValue, Operation, Put, Txn
from fdn.consensus.machine.commands import RefillQueue, SkipRevisions
from fdn.consensus.machine.machine import Machine
from fdn.coordination.key_value.expiry import with_expiry
from fdn.coordination.key_value.kv_validation import EXPIRY_PREFIX, is_shown
from fdn.coordination.key_value.metadata_store import MetadataStore
from fdn.coordination.key_value.paging import pages
from fdn.coordination.requests.awaiting import execute_operation
from fdn.errors import BadRequest, Conflict, NoQuorum
from fdn.keys.authorized import Authorized, differences
from fdn.keys.request_permissions import owners_of
from fdn.runtime.parts.backup_hooks import KEYS, BackupRecord, BackupRow, BackupRun, PartBackup, lost_in_restore, paged
from fdn.system_requests.reason_codes import reason_of
from fdn.values.text import first_names

__all__ = ("PERMISSIONS", "ConsensusBackup", "MetadataBackup", "store_of")

PERMISSIONS: Final = "permissions"
_KERNEL_KEYS: Final = "fdn/"
_AUTOMATIC_KEYS: Final = ("fdn.every/", "fdn.federation/")  # a new cluster's timers and links write these themselves
_OPERATIONS_MAX: Final = 128  # per transaction
# The operations that a restore executes concurrently.
_IN_FLIGHT_MAX: Final = 16
_SCAN_ENTRIES: Final = 2000  # entries that an export scans in one turn of the event loop
_TIMEOUT_S: Final = 20.0
_CUT_TIMEOUT_S: Final = 2.0
_CLOCK_SKEW_S: Final = 5.0  # a key may expire early by this much
_NAMES_SHOWN: Final = 5
_REVERTED_SHOWN: Final = 50
_encode = msgspec.msgpack.Encoder().encode
_decode_item = msgspec.msgpack.Decoder(Item).decode
_decode_record = msgspec.msgpack.Decoder(BackupRecord).decode


class _Expiry(msgspec.Struct):
    at: float


def store_of(run: BackupRun) -> MetadataStore:
    """Return the key-value store with the node's own permissions, for use on the user's event loop."""
    kernel = run.kernel
    return MetadataStore(lambda *args: kernel.host.run(kernel.consensus.request_store(*args)), timeout_s=_TIMEOUT_S)


def _is_user_key(key: str) -> bool:
    """Return whether a key is backed up as user data: it is no expiry record, and no kernel or part owns it."""
    return not key.startswith((_KERNEL_KEYS, EXPIRY_PREFIX)) and not owners_of(key)


class _MachineCut:
    """The state of a state machine at one revision. It shares the machine's entries, which are immutable."""

    def __init__(self, machine: Machine) -> None:
        self.revision = int(machine.index)
        self._entries = machine.entries()
        self._queues = [
            msgspec.structs.replace(queue, items=[*queue.items], holders=[*queue.holders], waiting=[])
            for queue in machine.wait_queues
            # Only job queues, and semaphores with a stored size, outlive their claims.
            if queue.kind is ClaimKind.QUEUE or queue.is_fixed
        ]

    def records(self, part: str, owners: dict[str, str]) -> Iterator[BackupRecord]:
        """Yield the backup records. `owners` maps the key prefix of a part to the name of that part."""
        # An entry with a session is ephemeral.
        entries = [entry for entry in self._entries if not entry.session]
        expiries = {entry.key: entry for entry in entries if entry.key.startswith(EXPIRY_PREFIX)}
        # The fields of a record are part, name, kind, rows and count. This empty one lists the item even if there are
        # no keys.
        yield BackupRecord(part, KEYS)
        for start in range(0, len(entries), _SCAN_ENTRIES):
            persistent: list[BackupRow] = []
            for entry in entries[start : start + _SCAN_ENTRIES]:
                if not _is_user_key(entry.key):
                    continue
                if (at := _expires_at(entry, expiries.get(EXPIRY_PREFIX + entry.key))) is None:
                    persistent.append((entry.key, entry.value))
                else:
                    yield BackupRecord(part, KEYS, repr(at), [(entry.key, entry.value)], 1)
            for page in paged(persistent):
                yield BackupRecord(part, KEYS, "", page, len(page))
        for prefix, owner in owners.items():
            for page in paged((entry.key, entry.value) for entry in entries if entry.key.startswith(prefix)):
                yield BackupRecord(owner, owner, "", page, len(page))
        for queue in self._queues:
            yield from _queue_records(part, queue)


def _expires_at(entry: KeyValue, expiry: KeyValue | None) -> float | None:
    """Return when an entry expires, or None if its expiry record is missing, invalid or from another write."""
    if expiry is None or expiry.modified != entry.modified:
        return None
    try:
        return msgspec.json.decode(expiry.value, type=_Expiry).at
    except ValueError:
        return None


def _deleted_keys(machine: Machine, floor: int) -> list[str]:
    """Return the recently deleted keys whose last write had the revision `floor` or a later one."""
    return [key for key, modified in machine.history.deletions() if modified >= floor]


def _items_after(machine: Machine, name: str, after: int) -> list[bytes | None]:
    """Return the first page of a job queue's encoded waiting items above the number `after`."""
    queues = (it for it in machine.wait_queues if it.kind is ClaimKind.QUEUE and it.name == name)
    rows = (("", _encode(item)) for queue in queues for item in queue.items if item.number > after)
    return [item for _, item in next(paged(rows), [])]


def _queue_records(part: str, queue: ClaimQueue) -> Iterator[BackupRecord]:
    if queue.kind is not ClaimKind.QUEUE:
        yield BackupRecord(part, f"semaphores/{queue.name}", str(queue.size), [], 1)
        return
    # An item that a worker holds is unfinished, so it is saved with the waiting items.
    items = sorted([*queue.items, *(it.item for it in queue.holders if it.item)], key=lambda it: it.number)
    for page in paged(("", _encode(item)) for item in items):
        yield BackupRecord(part, f"queues/{queue.name}", "", page, len(page))


class _StoreWriter(PartBackup):
    """The base of backup hooks that write to the key-value store with the node's own permissions."""

    async def _execute(self, operations: Iterable[Operation]) -> None:
        """Execute operations, several at a time and in any order."""

        async def do(batch: list[Operation]) -> None:
            requester = (await self.kernel.consensus.member()).requester
            await asyncio.gather(*(execute_operation(requester, operation, _TIMEOUT_S) for operation in batch))

        remaining = iter(operations)
        while batch := list(itertools.islice(remaining, _IN_FLIGHT_MAX)):
            await self.kernel.host.run(do(batch))

    async def _put(self, entries: Iterable[BackupRow]) -> None:
        groups = paged(entries, _OPERATIONS_MAX)
        await self._execute(Txn(then=tuple(Put(key, value or b"") for key, value in group)) for group in groups)


class MetadataBackup(_StoreWriter):
    """The backup hooks of a part whose state is its keys under `fdn.NAME/`. `ConsensusBackup` exports those keys."""

    @property
    def prefix(self) -> str:
        """The start of the part's keys."""
        return f"fdn.{self.kernel.parts.declared[self.part].rows}/"

    async def restore(self, record: BackupRecord) -> None:
        await self._put(entry for entry in record.rows if entry[0].startswith(self.prefix))


class ConsensusBackup(_StoreWriter):
    """The backup hooks for the items `kv`, `queues/NAME`, `semaphores/NAME` and `permissions`.

    `mark` makes the Raft leader take a cut, and `export` fetches it page by page. `handle_request` is the leader's
    side.

    Attributes:
        revision: The revision of the cut.
    """

    def __init__(self, run: BackupRun, part: str) -> None:
        super().__init__(run, part)
        self.revision = 0
        # The id of the leader that has taken the cut; empty before `mark`.
        self._cut_node = ""
        self._records: Iterator[BackupRecord] = iter(())
        # On the leader: the record that did not fit into the last page, or b"". None means that no cut was taken.
        self._next: bytes | None = None
        self._refilled: dict[str, int] = {}  # the number of each queue's last restored item
        # The text of the saved authorised keys, which `commit` applies.
        self._authorized = ""
        self._outdated: set[str] = set()  # the selected keys of this cluster that no record has replaced yet
        self._spared: set[str] = set()  # the outdated keys that stay if the backup lacks them
        # the hash of each value that was written since the restore's first attempt began; None for a deleted key
        self._recent: dict[str, int | None] = {}
        self._reverted: list[str] = []  # the keys whose recent change the backup has undone
        # restored keys that are not verified yet, with their expiry; every voter holds these keys too
        self._unverified: dict[str, float] = {}

    async def mark(self) -> None:
        if not (leader := await self._leader()):
            raise NoQuorum("consensus has no leader", hint="see `fdn raft status`")
        self._cut_node, self.revision = leader, await self.send_request(leader, "mark", None, _CUT_TIMEOUT_S)

    def is_data(self, record: BackupRecord) -> bool:
        if record.name == KEYS:
            return not all(key.startswith(_AUTOMATIC_KEYS) for key, _ in record.rows)
        return record.name != PERMISSIONS and super().is_data(record)

    async def keep_alive(self) -> None:
        if self._cut_node:
            await self.send_request(self._cut_node, "keep")

    async def export(self) -> AsyncIterator[BackupRecord]:
        while page := await self.send_request(self._cut_node, "page"):
            for record in page:
                yield _decode_record(record)
        if self.kernel.access is not None:
            authorized = self.kernel.access.keyring.authorized
            yield BackupRecord(self.part, PERMISSIONS, "", [("", str(authorized).encode())], len(authorized.lines))

    async def handle_request(self, verb: str, payload: Any) -> Any:
        if verb == "mark":
            cut = await self.kernel.host.run(self._read(_MachineCut))
            hooks = [it for it in self.run.hooks() if isinstance(it, MetadataBackup)]
            self._records, self._next = cut.records(self.part, {it.prefix: it.part for it in hooks}), b""
            return cut.revision
        if verb == "queues":
            return await self.kernel.host.run(self._read(lambda it: [ln.name for ln in it.wait_queues if ln.items]))
        if verb == "deleted":
            return await self.kernel.host.run(self._read(lambda it: _deleted_keys(it, payload)))
        if verb == "items":
            return await self.kernel.host.run(self._read(lambda it: _items_after(it, *payload)))
        if verb == "keep":  # any request renews the run
            return None
        if verb != "page":
            return await super().handle_request(verb, payload)
        if self._next is None:
            raise Conflict("the leader of consensus has restarted during the backup", hint="run the backup again")
        # Begin with the record that the previous page has left over, if there is one.
        rest = itertools.chain([self._next] * bool(self._next), map(_encode, self._records))
        page = next(paged(("", self._keep(it)) for it in rest), [])
        # The last record that was read has fitted, so none is left over.
        if page and page[-1][1] is self._next:
            self._next = b""
        return [record for _, record in page]

    def _keep(self, record: bytes) -> bytes:
        """Remember the last record that was read, because it may not fit into its page."""
        self._next = record
        return record

    async def _leader(self) -> str:
        async def leader() -> str:
            return (await self.kernel.consensus.member()).leader()

        return await self.kernel.host.run(leader())

    async def _read(self, read: Callable[[Machine], Any]) -> Any:
        """Apply `read` to the local state machine, once the group has confirmed that it is up to date."""
        if (group := (await self.kernel.consensus.member()).group) is None:
            raise NoQuorum("this node holds no log of consensus", hint="try again")
        await group.confirm(_CUT_TIMEOUT_S)
        return read(group.machine)

    # -- restore

    async def conflicts(self, names: Collection[str]) -> list[str]:
        found = []
        if KEYS in names:
            async for entries in self._existing_entries():
                if used := [it["key"] for it in entries if not it["key"].startswith(_AUTOMATIC_KEYS)]:
                    found.append(f"{KEYS}/{used[0]}")
                    break
        if any(name.startswith("queues/") for name in names):
            filled = await self.send_request(await self._leader(), "queues")
            found += [f"queues/{name}" for name in filled if f"queues/{name}" in names]
        return found

    async def endangered(self, used: list[str]) -> list[str]:
        return []  # `restore` keeps or names each newer write

    async def prepare(self, names: Collection[str]) -> None:
        if KEYS in names or not self.run.is_same_cluster:
            await self._execute([SkipRevisions(self.run.floor)])
        if KEYS not in names:
            return
        after = self.run.keeps_after
        if self.run.is_repeated:
            self._recent = dict.fromkeys(await self.send_request(await self._leader(), "deleted", after + 1))
        async for entries in self._existing_entries():
            self._outdated.update(it["key"] for it in entries)
            self._spared.update(it["key"] for it in entries if it["created"] > after)
            self._recent.update((it["key"], hash(bytes(it["value"]))) for it in entries if it["modified"] > after)

    async def restore(self, record: BackupRecord) -> None:
        kind, _, name = record.name.partition("/")
        if kind == KEYS:
            entries = [
                entry for entry in record.rows if _is_user_key(entry[0]) and self.run.wants(f"{KEYS}/{entry[0]}")
            ]
            # `kind` is the keys' expiry time, or empty for permanent keys.
            self._unverified.update((key, float(record.kind or math.inf)) for key, _ in entries if is_shown(key, ""))
            try:
                await self._replace(entries, float(record.kind or math.inf))
            except BadRequest as error:
                if reason_of(error) != "store_full" or self._outdated <= self._spared:
                    raise
                self.run.notes.append("the store had no room for both states, so its keys were missing for a moment")
                await self.prune()
                await self._replace(entries, float(record.kind or math.inf))
        elif kind == "queues":
            if record.rows:
                await self._refill(name, record.rows)
        elif kind == "semaphores":
            await self._execute([ResizeSemaphore(name, int(record.kind))])
        elif kind == PERMISSIONS:
            self._authorized = b"".join(text or b"" for _, text in record.rows).decode()
        else:
            await super().restore(record)

    async def _refill(self, name: str, rows: list[BackupRow]) -> None:
        """Write a page of a queue's items. `RefillQueue` drops all later items, so the newer ones are written again."""
        after = self._refilled.get(name, 0)
        self._refilled[name] = _decode_item(rows[-1][1] or b"").number
        for page in paged([*rows, *await self._newer_items(name)]):
            items = tuple(_decode_item(item or b"") for _, item in page)
            await self._execute([RefillQueue(name, after, items)])
            after = items[-1].number

    async def _newer_items(self, name: str) -> list[BackupRow]:
        """Return a queue's waiting items that outlive the restore."""
        rows: list[BackupRow] = []
        if math.isinf(after := max(self.run.keeps_after, self.run.backup_revision)):
            return rows
        await store_of(self.run).read(_AUTOMATIC_KEYS[0])  # any read waits for a leader
        while page := await self.send_request(await self._leader(), "items", (name, after)):
            rows += [("", item) for item in page]
            after = _decode_item(page[-1]).number
        return rows

    async def _replace(self, entries: list[BackupRow], expires_at: float) -> None:
        """Write keys, unless they have expired. An existing key is deleted and created in one transaction."""

        def txn(group: list[BackupRow]) -> Txn:
            # A sequence continues from the revision that has created its key, so a plain `Put` would repeat numbers.
            deletions = [Delete(key) for key, _ in group if key in self._outdated]
            return Txn(then=(*deletions, *(Put(key, value or b"") for key, value in group)))

        if (left_s := expires_at - (now := self.kernel.wall())) <= 0:
            return
        if math.isinf(left_s):
            await self._execute(map(txn, paged(entries, _OPERATIONS_MAX // 2 if self._outdated else _OPERATIONS_MAX)))
        else:
            await self._execute(with_expiry(txn([entry]), left_s, now) for entry in entries)
        self._outdated.difference_update(key for key, _ in entries)
        for key, value in entries:
            if key in self._recent and self._recent.pop(key) != hash(value or b""):
                self._reverted.append(key)

    async def prune(self) -> None:
        keys = sorted(self._outdated - self._spared)
        groups = paged(((key, None) for key in keys), _OPERATIONS_MAX)
        await self._execute(Txn(then=tuple(Delete(key) for key, _ in group)) for group in groups)
        self._reverted += [key for key in keys if key in self._recent]
        self._outdated &= self._spared

    async def verify(self) -> AsyncGenerator[None]:
        async for page in pages(self._get, "", min(self._unverified, default="")):
            for entry in page["rows"]:
                self._unverified.pop(entry["key"], None)
            if not self._unverified:
                return
            yield
        # A key that was not read back is no loss if it has expired, or if a program has deleted it since the restore.
        expired_at = self.kernel.wall() + _CLOCK_SKEW_S
        if not (missing := sorted(key for key, at in self._unverified.items() if at > expired_at)):
            return
        deleted = set(await self.send_request(await self._leader(), "deleted", self.run.floor))
        if lost := [key for key in missing if key not in deleted]:
            raise lost_in_restore(f"keys {first_names(lost, _NAMES_SHOWN)}")
        self.run.notes.append(f"a program has deleted the restored keys {first_names(missing, _NAMES_SHOWN)}")

    async def commit(self) -> None:
        if reverted := sorted(key for key in self._reverted if not key.startswith(_AUTOMATIC_KEYS)):
            shown = first_names(reverted, _REVERTED_SHOWN)
            self.run.notes.append(f"the backup has undone programs' changes since the restore began, in keys: {shown}")
        if self._authorized and (why := await self._restore_permissions(Authorized.parse(self._authorized))):
            self.run.notes.append(f"the permissions were not restored, because {why}")

    async def _restore_permissions(self, saved: Authorized) -> str:
        """Apply the saved authorised keys, keeping the members' and the requester's. Return why not, or ""."""
        if self.kernel.access is None:
            return "this cluster has no keys"
        keyring = self.kernel.access.keyring
        present, requester = keyring.authorized, self.run.requester
        if present.lines == saved.lines:
            return ""
        if PERMISSIONS not in self.run.only:
            shown = first_names(differences(present.lines, saved.lines), _NAMES_SHOWN)
            return f"that needs `--only permissions`; the backup has {shown}"
        if requester is not None and not keyring.may_change(requester):
            return "only a node's key may change them; repeat with such a key and `--only permissions`"
        names = {member.name for member in self.kernel.view().members.values()}
        kept = [it for it in present.entries if it.name in names or it == present.owner(requester or b"")]
        entries = [*kept, *(it for it in saved.entries if it.name not in {each.name for each in kept})]
        wanted = Authorized(entries, present.revision, saved.rules.all)
        await self.kernel.host.run(self.kernel.access.replicator.put(str(wanted), may_undo=True))
        if changes := differences(present.lines, wanted.lines):
            self.run.notes.append(f"the restored permissions have {first_names(changes, _REVERTED_SHOWN)}")
        return ""

    async def _existing_entries(self) -> AsyncIterator[list[Any]]:
        """Yield pages of this cluster's entries that the restore selects, without ephemeral entries."""
        async for page in pages(self._get, ""):
            entries = (it for it in page["rows"] if not it["session"] and _is_user_key(it["key"]))
            yield [it for it in entries if self.run.wants(f"{KEYS}/{it['key']}")]

    async def _get(self, fields: dict[str, Any]) -> Any:
        request = self.kernel.consensus.request_store("fdn.kv.get", fields | {"timeout_s": _TIMEOUT_S})
        return await self.kernel.host.run(request)
