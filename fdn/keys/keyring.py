"""A running node's credentials: its own key pair, and the authorised set that is in force.

The set is immutable and is replaced by reference, so both planes may read it at any time without a lock. It changes in
two ways: `KeyWatch` polls its file, and `fdn.keys.authorized_replication` delivers a set that the cluster has agreed
on. A set with an older revision never replaces a newer one, so a stale file cannot undo an agreed revocation.

The set is on disk in the key folder, and also in the data directory once it has a revision. A write is due when two
references differ in identity: `_agreed` and `_persisted` for the key folder, `_authorized` and `_stored` for the data
directory. The cases:

- At the start, the key folder's set comes into force, unless the data directory has a later revision with a key in
  common. The key folder is then rewritten.
- An agreed set with a higher revision comes into force, and is written to both places.
- An edited file with the same or a higher revision comes into force. Only the data directory is written.
- A file with the same revision keeps the unpushed revocations of the set in force, and at the start those of the data
  directory. If it lacks one, it is rewritten.
- A file with a lower revision is ignored, and is overwritten with the set in force.
- An unreadable file is ignored, and stays as it is.

A failed write counts as done for those references. `_unwritten` remembers it, so that `KeyWatch` retries it less often
than it polls.
"""

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Final, Literal

from fdn.errors import ConfigError
from fdn.keys.authorized import Authorized, AuthorizedKey, described, differences
from fdn.keys.failed_handshakes import FailedHandshakes
from fdn.keys.key_files import AUTHORIZED, read_authorized, read_key, write_authorized
from fdn.keys.log_suppression import PeerLogSuppressor
from fdn.keys.revoked_keys import keeping, revocations_in, undone_by
from fdn.transports.keys import OTHER_KEY
from fdn.transports.offload import offload
from fdn.transports.wire.handshake import Role
from fdn.warnings.problems import Problem

__all__ = ("KeyWatch", "Keyring", "name_of")

_log = logging.getLogger(__name__)
_POLL_S: Final = 0.5  # the interval between two checks of the file
_EXPIRY_NOTICE_S: Final = 14 * 86_400.0
# A warning precedes the expiry of the node's key by this time, and by at most this share of the node's possible run.
_EXPIRY_WARNING_S: Final = 3 * 86_400.0
_EXPIRY_WARNING_SHARE: Final = 0.25
_CHANGES_SHOWN_MAX: Final = 20
_POLLS_PER_RETRY: Final = 20  # a failed write is repeated at every 20th check


class Keyring:
    """A node's key pair and authorised set. It implements `fdn.transports.keys.Keys` for both planes.

    Args:
        path: The node's key file. The authorised set is in the same folder.
        on_refusal: Called with (who, reason) for each refused peer, except for recent duplicates.
        wall: Returns the seconds since 1970.
        data_dir: Holds a second copy of the agreed set, because the key folder may be read-only or reset at each start.

    Attributes:
        name: The name of the key pair's owner.
        on_changed: Called with a description of each change of the authorised set.

    Raises:
        ConfigError: A file cannot be used, or the key is not that of an authorised node.
    """

    def __init__(
        self,
        path: str,
        on_refusal: Callable[[str, str], None],
        wall: Callable[[], float] = time.time,
        data_dir: str = "",
    ) -> None:
        own = read_key(path)
        self.public, self.secret, self.name = own.entry.key, own.secret, own.entry.name
        self._folder = own.folder
        self._on_refusal = on_refusal
        self._wall = wall
        self._started_at = wall()
        self._logged_expiry = ""  # the sentence of the last log line about the expiry of this node's key
        self._suppressor = PeerLogSuppressor()
        self.on_changed: Callable[[str], None] = lambda difference: None
        self._file_stamp = self._read_file_stamp()
        # None if no second copy is kept: there is no data directory, or it is the key folder itself.
        self._data_dir = Path(data_dir) if data_dir and Path(data_dir).resolve() != own.folder.resolve() else None
        self._failed = FailedHandshakes()
        # `_authorized` is the set in force, and `_agreed` the set that belongs in the key folder. `_persisted` is the
        # set that this node last tried to write there, or found there.
        self._persisted = self._read()
        self._authorized = self._agreed = self._newest(self._persisted)
        self._stored: Authorized | None = None  # the set that this node last tried to write to `data_dir`
        self._unwritten: dict[Path, Authorized] = {}  # each folder whose last write has failed, with that write's set
        self._persist_lock = threading.Lock()
        self._expired_count = self._count_expired()
        held = self._authorized.owner(self.public)
        if held is None or (held.role, held.name) != ("node", self.name) or held.is_expired(wall()):
            raise ConfigError(
                f"{path} is not the key of an authorised node",
                hint=f"`fdn keys ls` lists the keys that {own.folder / AUTHORIZED} authorises"
                if self._authorized is self._persisted
                else f"the newer set in {Path(data_dir, AUTHORIZED)} lacks it; issue a new key in the cluster",
                key="key",
            )

    # -- the `Keys` protocol, for transports

    def refusal(self, key: bytes) -> str:
        """Return why a peer's public key is refused; empty if it is accepted. See `Keys.refusal`."""
        entry = self._authorized.owner(key)
        if entry is None:
            return f"key {key.hex()[:16]}... is not authorised"
        if self.is_member(entry):
            # A node that authenticates explains the anonymous failures around this time: it may have tried other keys
            # first.
            self._failed.admitted()
        return f"key {key.hex()[:16]}... was authorised until {entry.until}" if entry.is_expired(self._wall()) else ""

    def listeners(self, peer: str) -> Sequence[bytes]:
        """Return the public keys to try when dialling `peer`; all node keys if it is unknown. See `Keys.listeners`."""
        if peer:
            return [entry.key for entry in self._authorized.entries_of(name_of(peer)) if self.is_member(entry)]
        return [key for key in self._authorized.node_keys(self._wall()) if key != self.public] + [self.public]

    def on_refused(self, endpoint: str, who: str, reason: str) -> None:
        """Report a refused handshake. See `Keys.on_refused`.

        A repeated refusal is reported only once a minute, so that a peer cannot fill the log.
        """
        # A node that knows only an address tries each node key in turn, so an anonymous failure may be harmless.
        # `_failed` holds it back for `report_failed_handshakes`.
        if not who and len(self._authorized.node_keys(self._wall())) > 1:
            self._failed.failed(endpoint, reason)
        else:
            self._report(endpoint, who, reason)

    def report_failed_handshakes(self, *, is_last: bool = False) -> None:
        """Report the anonymous failures that no node of the cluster explains. With `is_last`, hold none back."""
        node_keys = len(self._authorized.node_keys(self._wall())) if self._failed else 0
        for endpoint, reason in self._failed.tick(node_keys, is_last=is_last):
            self._report(endpoint, "", reason)

    def _report(self, endpoint: str, who: str, reason: str) -> None:
        refusal = (who or endpoint, reason)
        if not self._suppressor.is_new(*refusal):
            return
        level = logging.INFO if reason == OTHER_KEY else logging.WARNING
        _log.log(level, "refused a connection%s: %s", f" from {who}" if who else f" to {endpoint}", reason)
        self._on_refusal(*refusal)

    # -- for the planes

    def identity_refusal(self, key: bytes | None, node: str, role: Role, member_name: str = "") -> str:
        """Return why a peer may not use the identity that it claims; empty if it may.

        Args:
            key: The peer's public key. It is None through a relay, which is trusted to name the peer behind it.
            node: The claimed id: the name that the key was issued to, `-`, and any suffix.
            role: The claimed role.
            member_name: The claimed member name, by which others find the member. An empty name is not checked.
        """
        name = name_of(node)
        entry: AuthorizedKey | None = self._authorized.owner(key) if key else self._best_of(name)
        if entry is None:
            return f"no authorised key is that of {node[:100]!r}"
        if entry.name != name:
            return f"its key is that of {entry.name!r}: it may not speak for {node[:100]!r}"
        if entry.is_expired(self._wall()):
            return f"its key was authorised until {entry.until}"
        if role is Role.NODE and entry.role != "node":
            return f"its key is that of a client: {entry.name!r} cannot be a member"
        if role is Role.NODE and member_name not in ("", name):
            return f"its key is that of {name!r}: it may not be called {member_name[:100]!r}"
        return ""

    @property
    def authorized(self) -> Authorized:
        """The set that is in force."""
        return self._authorized

    def may_change(self, key: bytes | None) -> bool:
        """Return whether the holder of this key may change the authorised set. Only nodes may."""
        entry = None if key is None else self._authorized.owner(key)
        return entry is not None and self.is_member(entry)

    def is_member(self, entry: AuthorizedKey) -> bool:
        """Return whether an entry is an unexpired node key."""
        return entry.role == "node" and not entry.is_expired(self._wall())

    def expiry_problem(self) -> Problem | None:
        """Return the problem that this node's key expires soon or has expired, or None."""
        own = self._authorized.owner(self.public)
        if own is None or not own.until:
            return None
        expires_at = datetime.fromisoformat(own.until).timestamp()
        left_s = expires_at - self._wall()
        if left_s > _EXPIRY_NOTICE_S:
            return None
        is_near = left_s <= min(_EXPIRY_WARNING_S, _EXPIRY_WARNING_SHARE * (expires_at - self._started_at))
        level: Literal["critical", "warning", "notice"] = "warning" if is_near else "notice"
        return Problem(
            kind="key_expiring",
            subject=self.name,
            level=level if left_s > 0 else "critical",
            sentence=f"The key of {self.name} {'expires' if left_s > 0 else 'has expired'} at {own.until}",
            reason=f"peers refuse an expired key; run `fdn keys rotate {self.name} --days N`, and restart it",
            look="fdn keys ls",
            node=self.name,
        )

    def log_expiry(self) -> None:
        """Log one warning shortly before this node's key expires, and one afterwards."""
        problem = self.expiry_problem()
        if problem is not None and problem.level != "notice" and problem.sentence != self._logged_expiry:
            self._logged_expiry = problem.sentence
            _log.warning("%s: %s", problem.sentence, problem.reason)

    # -- changes

    def adopt_agreed(self, after: Authorized) -> bool:
        """Adopt a set that the cluster has agreed on, if its revision is newer. Return whether the content has changed.

        The set is in force at once, and on disk after `persist`.
        """
        if after.revision <= self._authorized.revision:
            return False
        self._agreed = after
        return self._replace(after)

    def persist(self) -> None:
        """Write the latest agreed set to disk, and repeat failed writes.

        It blocks. Any thread may call it, and the newest set always wins.
        """
        with self._persist_lock:
            is_stored = self._store()
            after = self._agreed
            if after is not self._authorized:
                self._unwritten.pop(self._folder, None)  # the file was edited, and a repeated write would undo that
            if after is self._persisted and self._folder not in self._unwritten:
                return
            if self._write(self._folder, after, logging.INFO if is_stored else logging.ERROR):
                self._file_stamp = self._read_file_stamp()
            self._persisted = after

    @property
    def is_persisted(self) -> bool:
        """Whether `persist` has tried to write the latest set."""
        return self._agreed is self._persisted and (self._data_dir is None or self._stored is self._authorized)

    @property
    def can_persist(self) -> bool:
        """Whether the node has a place for a new set: a data directory, or a writable key folder."""
        return self._data_dir is not None or os.access(self._folder, os.W_OK)

    @property
    def has_failed_write(self) -> bool:
        """Whether `persist` has a failed write to repeat."""
        return bool(self._unwritten)

    def reload(self) -> bool:
        """Reload the file if it has changed. Return whether the set has changed, or one of its keys has expired."""
        stamp = self._read_file_stamp()
        if stamp == self._file_stamp:
            former, self._expired_count = self._expired_count, self._count_expired()
            return former != self._expired_count
        self._file_stamp = stamp
        try:
            after = self._read()
        except ConfigError as error:
            _log.error("%s; the previous authorised set stays in force", error.message)
            return False
        if after.revision < self._authorized.revision:
            now, old = self._authorized.revision, after.revision
            _log.error(
                "%s has revision %d, and %d is in force: the file is ignored; run `fdn keys pull`",
                self._folder / AUTHORIZED,
                old,
                now,
            )
            # This makes `persist` overwrite the stale file with the set in force.
            self._agreed, self._persisted = self._authorized, after
            return False
        if (kept := self._keep_revocations(after, self._authorized)) is not after:
            self._agreed, self._persisted = kept, after
        return self._replace(kept)

    def _keep_revocations(self, file: Authorized, former: Authorized) -> Authorized:
        """Return the key folder's set with the unpushed revocations of a former copy of the same revision."""
        if file.revision != former.revision or not (undone := undone_by(file, revocations_in(former))):
            return file
        _log.error(
            "%s is an old copy, and these revocations stay in force: %s; `fdn keys` and `fdn acl` take them back",
            self._folder / AUTHORIZED,
            "; ".join(described(undone[:_CHANGES_SHOWN_MAX])),
        )
        return keeping(file, undone)

    def _newest(self, beside_key: Authorized) -> Authorized:
        """Return the set in `data_dir` if it is a later revision of the key folder's set, and otherwise that set."""
        if self._data_dir is None or not os.path.exists(file := self._data_dir / AUTHORIZED):
            return beside_key
        with contextlib.suppress(OSError):
            file.chmod(0o600)  # Kubernetes adds group permissions whenever it mounts the volume
        try:
            stored = read_authorized(self._data_dir)
            if not stored.revision:
                raise ConfigError(f"{file} is damaged: it has no revision")
        except ConfigError as error:
            hint = f"update {self._folder / AUTHORIZED} with `fdn keys pull`, then delete {file}"
            raise ConfigError(error.message, hint=hint, key="data_dir") from None
        if not stored.is_related(beside_key):  # all keys were reissued
            return beside_key
        if stored.revision <= beside_key.revision:
            return self._keep_revocations(beside_key, stored)
        _log.warning(
            "%s is outdated: revision %d from %s is in force", self._folder / AUTHORIZED, stored.revision, file
        )
        return stored

    def _store(self) -> bool:
        """Write the set in force to `data_dir`, if it derives from an agreed set. Return whether it was written."""
        if self._data_dir is None or (self._stored is self._authorized and self._data_dir not in self._unwritten):
            return False
        self._stored = stored = self._authorized
        if not stored.revision:
            return False
        return self._write(self._data_dir, stored, logging.ERROR, mode=0o600)

    def _write(self, folder: Path, authorized: Authorized, level: int, **options: int) -> bool:
        """Write a set to a folder, and return whether that has succeeded. Log a set's first failure at `level`."""
        try:
            write_authorized(folder, authorized, **options)
        except OSError as error:
            if self._unwritten.get(folder) is not authorized:
                _log.log(level, "%s keeps an old set: %s", folder / AUTHORIZED, error.strerror or error)
            self._unwritten[folder] = authorized
            return False
        if self._unwritten.pop(folder, None) is not None:
            _log.info("%s is up to date again", folder / AUTHORIZED)
        return True

    def _read(self) -> Authorized:
        authorized = read_authorized(self._folder)
        for message in authorized.refused:
            _log.error("%s: %s", self._folder / AUTHORIZED, message)
        if authorized.refused and authorized.owner(self.public) is None:  # a typing error must not evict this node
            raise ConfigError(f"{self._folder / AUTHORIZED} lacks this node's key: {authorized.refused[0]}", key="key")
        return authorized

    def _replace(self, after: Authorized) -> bool:
        before, self._authorized = self._authorized, after
        self._expired_count = self._count_expired()
        if before.lines == after.lines:
            return False
        difference = "; ".join(differences(before.lines, after.lines)[:_CHANGES_SHOWN_MAX])
        _log.info("the authorised set has changed: %s", difference)
        self.on_changed(difference)
        if after.owner(self.public) is None:
            _log.error("the key of this node, %s, is not authorised any more: all peers will refuse it", self.name)
        return True

    def _best_of(self, name: str) -> AuthorizedKey | None:
        """Return an entry of the name, preferably an unexpired one, or None."""
        now = self._wall()
        return min(self._authorized.entries_of(name), key=lambda entry: entry.is_expired(now), default=None)

    def _count_expired(self) -> int:
        now = self._wall()
        return sum(entry.is_expired(now) for entry in self._authorized.expiring)

    def _read_file_stamp(self) -> tuple[int, int, int]:
        """Return the file's modification time, inode and size, by which a change is detected."""
        try:
            found = os.stat(self._folder / AUTHORIZED)
        except OSError:
            return (0, 0, 0)
        return (found.st_mtime_ns, found.st_ino, found.st_size)


class KeyWatch:
    """Polls a keyring's file on `loop`, and calls `on_changed` there after a change.

    Each poll also reports the due handshake failures, and persists an agreed set that is not on disk yet.
    """

    def __init__(self, keyring: Keyring, loop: asyncio.AbstractEventLoop, on_changed: Callable[[], None]) -> None:
        self._keyring = keyring
        self._loop = loop
        self._on_changed = on_changed
        self._polls = 0
        self._timer = loop.call_later(_POLL_S, self._poll)

    def close(self) -> None:
        """Stop polling, and report the remaining handshake failures."""
        self._timer.cancel()
        self._keyring.report_failed_handshakes(is_last=True)

    def _poll(self) -> None:
        self._timer = self._loop.call_later(_POLL_S, self._poll)
        self._keyring.report_failed_handshakes()
        self._keyring.log_expiry()
        if self._keyring.reload():
            self._on_changed()
        self._polls += 1
        if not self._keyring.is_persisted or (self._keyring.has_failed_write and self._polls % _POLLS_PER_RETRY == 0):
            offload(self._keyring.persist)


def name_of(node: str) -> str:
    """Return the key name in a node or client id: the text before the last dash."""
    return node.rpartition("-")[0]
