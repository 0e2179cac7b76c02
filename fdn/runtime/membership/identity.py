"""A node's persistent identity: its id and its boot generation, in the file `identity.json` of its data directory.

The name is for people; the node id is the name and 64 random bits. With a data directory, the id and a boot counter
survive a restart. The restarted node is then the same member with a newer incarnation. Without a data directory, every
start is a new node. A file lock keeps two processes from using one directory.
Replies to a former process may still arrive, so an id that outlives a connection never restarts at 1.
It begins at a random number, or carries the boot generation or a leader's epoch.
"""

import contextlib
import errno
import fcntl
import json
import os
import socket
from pathlib import Path
from typing import Any

import msgspec

from fdn import __version__
from fdn.errors import ConfigError, Conflict, VersionMismatch
from fdn.parts import PARTS
from fdn.runtime.membership.version_gate import OLDEST_VERSION, Format, has_format, is_older
from fdn.values.entropy import random_bytes

__all__ = (
    "ACKNOWLEDGED_FILE",
    "COPIES_FILE",
    "FORMER_LOG",
    "IDENTITY_FILE",
    "LOG_FOLDER",
    "UNCOMPARED",
    "NodeIdentity",
    "default_name",
    "establish_identity",
    "open_identity",
    "store_files",
    "stored_name",
)

LOG_FOLDER = "consensus"  # in the data directory
FORMER_LOG = f"{LOG_FOLDER}.before-recovery"  # the log that `fdn raft recover` has replaced
UNCOMPARED = "uncompared"  # a marker file in the former log, until that log was compared with the recovered one
COPIES_FILE = "copies.sqlite"  # in the data directory: the leaderless data
ACKNOWLEDGED_FILE = f"{LOG_FOLDER}/acknowledged.json"  # see `fdn.coordination.raft_group.rollback_guard`
IDENTITY_FILE = "identity.json"
_lock_descriptors: set[int] = set()  # of the data directories that this process has locked
_LOCK = "lock"


class NodeIdentity(msgspec.Struct):
    """A node's identity while it runs. `save` stores most fields under their names.

    Attributes:
        name: The name for people.
        generation: The number of boots of this data directory, from 1; always 1 without a directory.
        lock_fd: The descriptor that holds the data directory's lock, or -1.
        cluster: The name of the node's cluster; empty if an earlier version has written the directory last.
        cluster_id: The id of the node's cluster; empty while unknown.
        has_log: Whether the node holds, or has held, the cluster's Raft log in `LOG_FOLDER`.
        aside: Whether the node was told to hold no Raft log.
        folder: The data directory, or None.
        is_temporary: Whether the data directory is removed when the node stops.
        is_restart: Whether a node has run on the data directory before this boot.
        endpoint: The coordination endpoint of the last start; empty if unknown.
        confirmed: The oldest version of fdn that must be able to read the stores; empty while that is unknown.
        oldest_running: The oldest version among the living members. It stands in for an unknown `confirmed`.
        restored_at: When another cluster's backup was restored into this cluster, in seconds since 1970; 0 if never.
        backs: The bootstrap candidacy that this node votes for; see `fdn.coordination.founding.candidacy`.
    """

    node: str
    name: str
    generation: int
    lock_fd: int = -1
    cluster_id: str = ""
    has_log: bool = False
    aside: bool = False
    folder: Path | None = None
    endpoint: str = ""
    backs: str = ""
    confirmed: str = ""
    restored_at: int = 0
    is_temporary: bool = False
    is_restart: bool = False
    cluster: str = ""
    oldest_running: str = __version__

    @property
    def is_confirmed(self) -> bool:
        """Whether the upgrade to the running version is confirmed."""
        return self.confirmed == __version__

    @property
    def may_have_older_members(self) -> bool:
        """Whether the cluster's confirmed version admits members that this version refuses."""
        return bool(self.confirmed) and is_older(self.confirmed, OLDEST_VERSION)

    def may_write(self, name: Format) -> bool:
        """Return whether this node may store or send a format, because every member that may run reads it."""
        return has_format(self.confirmed or self.oldest_running, name)

    def may_note(self) -> bool:
        """Return whether users' values may carry type notes."""
        return self.may_write("type_notes")

    @property
    def has_copies(self) -> bool:
        """Whether the data directory holds leaderless data."""
        return self.folder is not None and (self.folder / COPIES_FILE).exists()

    def set_cluster(self, cluster_id: str, has_log: bool) -> None:
        """Store the id of this node's cluster, and whether the node has that cluster's Raft log.

        Raises:
            OSError: The identity cannot be stored.
        """
        if (cluster_id, has_log) != (self.cluster_id, self.has_log):
            # Save a changed copy first, so that a failed write leaves this object unchanged. The other setters that
            # raise do the same.
            msgspec.structs.replace(self, cluster_id=cluster_id, has_log=has_log).save()
            self.cluster_id, self.has_log = cluster_id, has_log

    def forget_cluster(self) -> None:
        """Drop what the node has learnt from its last cluster, unless the directory holds that cluster's data."""
        if self.folder is not None and not store_files(self.folder):
            self.cluster_id = self.backs = self.confirmed = ""
            self.restored_at = 0

    def set_candidacy(self, candidacy: str) -> None:
        """Store the bootstrap candidacy that this node votes for. Call it before the vote is gossiped.

        Raises:
            OSError: The identity cannot be stored.
        """
        msgspec.structs.replace(self, backs=candidacy).save()
        self.backs = candidacy

    def confirm(self, version: str) -> None:
        """Store the oldest version that must be able to read the stores.

        Raises:
            OSError: It cannot be stored.
        """
        msgspec.structs.replace(self, confirmed=version).save()
        self.confirmed = version

    def set_endpoint(self, endpoint: str) -> None:
        """Store this node's endpoint, so that a copy of its data directory can check there for a running original."""
        if endpoint != self.endpoint:
            self.endpoint = endpoint
            with contextlib.suppress(OSError):  # the members still refuse such a copy
                self.save()

    def catch_up(self, generation: int) -> None:
        """Store the higher generation that the members know, if this directory is an old copy.

        The next boot then exceeds that generation.
        """
        if generation > self.generation:
            self.generation = generation
            with contextlib.suppress(OSError):  # the next boot asks the members again
                self.save()

    def save(self) -> None:
        """Write the identity to the data directory, if there is one.

        Raises:
            OSError: The file cannot be written.
        """
        if self.folder is not None:
            from fdn.consensus.storage.files import replace_file, with_checksum

            stored = ("node", "name", "generation", "cluster_id", "has_log", "aside", "endpoint", "backs", "confirmed")
            fields = {key: getattr(self, key) for key in (*stored, "restored_at", "cluster")}
            if is_older(OLDEST_VERSION, self.confirmed):
                # The last release ignores `confirmed`. It stops at this text, and shows it, before it writes anything.
                fields |= {"restored": self.restored_at, "restored_at": f"this data_dir needs fdn {self.confirmed}"}
            replace_file(self.folder / IDENTITY_FILE, with_checksum(json.dumps(fields).encode()))

    def store_boot(self) -> None:
        """Store this boot's generation. Call it before any member learns of the node.

        Raises:
            ConfigError: The file cannot be written.
        """
        try:
            self.save()
        except OSError as error:
            raise _unusable_identity(str(self.folder), error) from error

    def release(self) -> None:
        """Unlock the data directory for another process. Idempotent."""
        if self.lock_fd >= 0:
            _unlock(self.lock_fd)
            self.lock_fd = -1


def default_name() -> str:
    """Return a name for an unnamed node: the sanitised host name, and 32 random bits."""
    host = "".join(c if (c.isascii() and c.isalnum()) or c == "-" else "-" for c in socket.gethostname().lower()).strip(
        "-"
    )
    return f"{host[:40] or 'node'}-{random_bytes(4).hex()}"


def stored_name(data_dir: str) -> str:
    """Return the name of the node that owns a data directory, or "" if none can be read."""
    try:
        stored = _read(Path(data_dir) / IDENTITY_FILE) if data_dir else None
    except OSError:  # `establish_identity` reports the error later
        return ""
    return "" if stored is None else str(stored["name"])


def store_files(folder: Path) -> list[Path]:
    """Return the files in which a node has stored or cached any of its cluster's state."""
    return [file for part in PARTS for pattern in part.stores for file in Path(folder).glob(pattern)]


def establish_identity(name: str, data_dir: str, cluster: str = "", *, stores_restart: bool = True) -> NodeIdentity:
    """Lock `data_dir`, load or create its identity, and count this boot.

    Args:
        name: The configured name. If it is empty, the stored name or a default name is used.
        data_dir: The data directory, which is created if missing. If it is empty, nothing is stored.
        stores_restart: False leaves a used directory unchanged until `NodeIdentity.store_boot`.

    Raises:
        ConfigError: The directory or its file cannot be used, or belongs to another node or cluster.
        Conflict: Another process uses the directory.
        VersionMismatch: A later version has confirmed the directory's data.
    """
    if not data_dir:
        name = name or default_name()
        return NodeIdentity(f"{name}-{random_bytes(8).hex()}", name, generation=1)
    directory = Path(data_dir)
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock_fd = _lock(directory)
    except OSError as error:
        raise ConfigError(
            f"data_dir {data_dir!r} cannot be used: {error.strerror or error}",
            hint=_full_disk_hint(error) or "name a directory that this user may write to",
        ) from error
    try:
        identity = _renew(directory, name, cluster, lock_fd)
        if stores_restart or not identity.is_restart:
            identity.save()
        return identity
    except BaseException as error:
        _unlock(lock_fd)
        if isinstance(error, OSError):
            raise _unusable_identity(data_dir, error) from error
        raise


def _unusable_identity(data_dir: str, error: OSError) -> ConfigError:
    return ConfigError(
        f"the identity in data_dir {data_dir!r} cannot be kept: {error.strerror or error}",
        hint=_full_disk_hint(error) or "make the directory and its files readable and writable for this user",
    )


def _full_disk_hint(error: OSError) -> str:
    is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
    return "free space on the disk, or enlarge it; delete no file in data_dir" if is_full else ""


def _lock(directory: Path) -> int:
    descriptor = os.open(directory / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        lock_file = os.fstat(descriptor)
        os.close(descriptor)
        if _is_held_here(lock_file):
            raise Conflict(
                f"data_dir {str(directory)!r} is in use by another node of this process",
                hint="stop that node first, or name another directory; if a notebook has lost it, restart the kernel",
            ) from None
        raise Conflict(
            f"data_dir {str(directory)!r} is in use by another process",
            hint="every node needs a data directory of its own; stop the other node, or name another directory",
        ) from None
    _lock_descriptors.add(descriptor)
    return descriptor


def _unlock(descriptor: int) -> None:
    _lock_descriptors.discard(descriptor)
    os.close(descriptor)


def _is_held_here(lock_file: os.stat_result) -> bool:
    for descriptor in _lock_descriptors.copy():
        with contextlib.suppress(OSError):  # another thread has released the lock
            if os.path.samestat(os.fstat(descriptor), lock_file):
                return True
    return False


def open_identity(data_dir: str) -> NodeIdentity:
    """Lock a data directory and read its identity, without counting a boot. Unlock it with `release`.

    Raises:
        ConfigError: The directory has no identity, or it cannot be read.
        Conflict: Another process uses the directory.
        VersionMismatch: A later version has confirmed the directory's data.
    """
    directory = Path(data_dir)
    stored = _read(directory / IDENTITY_FILE)
    if stored is None:
        raise ConfigError(
            f"{data_dir!r} is not the data directory of a node", hint=f"a data directory has a file {IDENTITY_FILE}"
        )
    return _identity(directory, stored, _lock(directory))


def _renew(directory: Path, name: str, cluster: str, lock_fd: int) -> NodeIdentity:
    """Load the identity and raise its generation, or create a new identity."""
    stored = _read(directory / IDENTITY_FILE)
    if stored is None:
        name = name or default_name()
        identity = NodeIdentity(f"{name}-{random_bytes(8).hex()}", name, 1, lock_fd, folder=directory)
    else:
        identity = _identity(directory, stored, lock_fd)
        for kind, owner, given in (("node", identity.name, name), ("cluster", identity.cluster, cluster)):
            if owner and given and given != owner:
                raise ConfigError(
                    f"data_dir {str(directory)!r} belongs to {kind} {owner!r}, not to {given!r}",
                    hint="keep that name; to start afresh, move the directory aside, or name another data_dir",
                )
        identity.generation += 1
        identity.is_restart = identity.generation > 1
        if identity.has_log and not (directory / LOG_FOLDER).exists():
            # The node has lost its Raft log, and with it the record of its votes. It may vote again only under a new
            # id.
            identity.node, identity.generation = f"{identity.name}-{random_bytes(8).hex()}", 1
            identity.has_log = False
    identity.cluster = cluster or identity.cluster
    return identity


def _identity(directory: Path, stored: dict[str, Any], lock_fd: int) -> NodeIdentity:
    return NodeIdentity(
        stored["node"],
        stored["name"],
        stored["generation"],
        lock_fd,
        cluster=str(stored["cluster"]),
        cluster_id=str(stored["cluster_id"]),
        has_log=bool(stored["has_log"]),
        aside=bool(stored["aside"]),
        folder=directory,
        endpoint=str(stored["endpoint"]),
        backs=str(stored["backs"]),
        restored_at=int(stored.get("restored", stored["restored_at"])),
        confirmed=str(stored["confirmed"]),
    )


def _read(file: Path) -> dict[str, Any] | None:
    """Return the stored fields, or None if the file does not exist.

    Raises:
        ConfigError: The file is damaged.
        VersionMismatch: A later version has confirmed the directory's data.
    """
    from fdn.consensus.storage.files import verified

    try:
        stored = dict(json.loads(verified(file.read_bytes())))
        if is_older(__version__, confirmed := str(stored.get("confirmed", ""))):
            raise VersionMismatch(
                f"data_dir {str(file.parent)!r} holds data of fdn {confirmed}, whose upgrade is confirmed, "
                f"and this is fdn {__version__}",
                hint=f"install fdn {confirmed} or later; to go back, restore a backup of fdn {__version__} "
                "into new directories",
            )
        if (
            not isinstance(stored["node"], str)
            or not isinstance(stored["name"], str)
            or not isinstance(stored["generation"], int)
        ):
            raise TypeError("node and name must be strings, generation an integer")
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError) as error:
        raise ConfigError(
            f"{file} is damaged: {error}",
            hint="move the directory aside to start as a new node, and keep it until `fdn problems` shows none; "
            "restore a backup only if no other voter is left",
        ) from error
    from fdn.migrations.identity import completed_identity

    return completed_identity(stored)
