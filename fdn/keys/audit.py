"""The audit log: an append-only file of refused peers and authorisation changes, with one JSON object a line.

The lines form a hash chain: each ends with a hash of itself and the previous line's hash. So an attacker who changes,
removes or inserts a line must also rewrite every later one. Truncation at the end is not detectable from the file
alone: keep the newest hash elsewhere to detect it.

The first entry after lost ones has their number in the field `lost`. A hidden file beside the log holds the keys and
rules that the log has last recorded. So a change is recorded even if the node was stopped, or its entry was lost.
"""

import concurrent.futures
import contextlib
import errno
import fcntl
import json
import logging
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import blake3

from fdn.errors import ConfigError
from fdn.keys.authorized import Authorized, differences, utc
from fdn.keys.key_files import write_atomically
from fdn.keys.keyring import name_of
from fdn.keys.log_suppression import PeerLogSuppressor

__all__ = ("AuditLog", "check", "entries")

_log = logging.getLogger(__name__)
_ENTRY_PREFIX: Final = b'{"at": "'
_CHAIN: Final = ', "chain": "'
_TAIL_BYTES: Final = 64 * 1024  # longer than any line
_TEXT_MAX: Final = 1000


class AuditLog:
    """The writer of the audit log. It appends on its own thread, so a slow disk blocks no caller.

    Args:
        path: The file. It is created if missing.
        node: The writing node.
        wall: Returns the seconds since 1970.

    Attributes:
        lost: The number of entries that could not be written since the last written one.

    Raises:
        ConfigError: The file cannot be written, does not end like an audit log, or is locked by another node.
    """

    def __init__(self, path: str, node: str, wall: Callable[[], float]) -> None:
        self._path = path
        self._node = node
        self._wall = wall
        self._suppressor = PeerLogSuppressor()
        # `_chain` is the hash of the newest entry; empty for an empty log.
        self._file, self._chain, unfinished = _open(path)
        self.lost = 0
        self._recorded_path = Path(path).with_name(f".{Path(path).name}.authorized")
        # The lines of the authorised set that the log has last recorded, and of the set in force.
        self._recorded: frozenset[str] | None = None
        self._in_force: frozenset[str] | None = None
        self._writer = concurrent.futures.ThreadPoolExecutor(1, "fdn-audit")
        if unfinished:
            self.write("log mended", node, f"an entry was never finished, as in a crash: {unfinished}", always=True)

    def write(self, what: str, who: str, why: str, *, always: bool = False) -> None:
        """Append one entry, from any thread.

        `PeerLogSuppressor` drops duplicates and floods, unless `always` is set.
        """
        who, why = who[:_TEXT_MAX], why[:_TEXT_MAX]
        if always or self._suppressor.is_new(name_of(who) or who, what, why):
            self._writer.submit(self._append, what, who, why)

    def record_set(self, authorized: Authorized) -> None:
        """Record how the set in force differs from the last recorded one. Any thread may call this method."""
        self._writer.submit(self._on_set, authorized)

    def close(self) -> None:
        """Wait until all entries are written, and close the file."""
        self._writer.shutdown()
        if self.lost:
            self._append("log closed", self._node, "the entries before this one are lost")
        os.close(self._file)

    def _append(self, what: str, who: str, why: str) -> None:
        if self._try_entry(what, who, why):
            self._write_differences()

    def _try_entry(self, what: str, who: str, why: str) -> bool:
        """Write an entry, or count it as lost. Return whether it was written."""
        try:
            if not _is_same_file(self._path, self._file):
                self._reopen()
            elif self._chain and not os.fstat(self._file).st_size:  # a rotation has copied and emptied the file
                self._begin("")
            self._write_entry(what, who, why)
        except (OSError, ConfigError) as error:
            self.lost += 1
            _log.error("an entry of the audit log is lost: %s", error)
            return False
        return True

    def _on_set(self, authorized: Authorized) -> None:
        self._in_force = authorized.lines
        if self._recorded is None:
            try:
                self._recorded = frozenset(self._recorded_path.read_text(encoding="utf-8").splitlines())
            except OSError, ValueError:
                self._keep_recorded(self._in_force)
        self._write_differences()

    def _write_differences(self) -> None:
        """Write each difference between the recorded set and the set in force, in as many entries as they need."""
        if self._recorded is None or self._in_force is None or self._recorded is self._in_force:
            return
        texts = _joined(differences(self._recorded, self._in_force))
        if not texts:
            self._recorded = self._in_force
        elif all(self._try_entry("authorised set in force", self._node, text) for text in texts):
            self._keep_recorded(self._in_force)

    def _keep_recorded(self, lines: frozenset[str]) -> None:
        self._recorded = lines
        with contextlib.suppress(OSError):  # the next start then repeats an entry, or has nothing to compare
            write_atomically(self._recorded_path, "".join(f"{line}\n" for line in sorted(lines)), 0o600)

    def _reopen(self) -> None:
        """Reopen the path after the file was moved or removed, and record the old file's last hash in the new one."""
        former = self._file
        self._file, chain, _ = _open(self._path)
        os.close(former)
        self._begin(chain)

    def _begin(self, chain: str) -> None:
        """Continue from the hash `chain`, and record the last hash of the former log."""
        newest, self._chain = self._chain, chain
        self._write_entry("log begun", self._node, f"the log before it ends with {newest or 'nothing'}")

    def _write_entry(self, what: str, who: str, why: str) -> None:
        at = utc(self._wall())
        # Drop the closing brace: the hash covers this text, and is appended as the last field.
        gap = {"lost": self.lost} if self.lost else {}
        text = json.dumps({"at": at, "node": self._node, "what": what, "who": who, "why": why, **gap})[:-1]
        chain = _next_hash(self._chain, text)
        line = f'{text}{_CHAIN}{chain}"}}\n'.encode()
        size = os.fstat(self._file).st_size
        try:
            if os.write(self._file, line) < len(line):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError:
            with contextlib.suppress(OSError):  # an append-only file cannot be truncated
                os.ftruncate(self._file, size)  # a partial entry would look like damage, as would a gap in the chain
            raise
        self._chain = chain
        self.lost = 0


def _joined(changes: list[str]) -> list[str]:
    """Join changes into as few texts as fit into entries."""
    texts: list[str] = []
    for change in changes:
        if texts and len(joined := f"{texts[-1]}; {change}") <= _TEXT_MAX:
            texts[-1] = joined
        else:
            texts.append(change[:_TEXT_MAX])
    return texts


def _open(path: str) -> tuple[int, str, str]:
    """Open and lock the log. Return its descriptor, its newest hash, and the text of any torn last entry."""
    try:
        file = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return file, *_repair_tail(file, path)
        except BaseException:
            os.close(file)
            raise
    except OSError as error:
        why = "another node writes it" if isinstance(error, BlockingIOError) else error.strerror or error
        raise ConfigError(f"audit_file = {path!r}: {why}", key="audit_file") from error


def _repair_tail(file: int, path: str) -> tuple[str, str]:
    """Truncate a torn last entry. Return the newest hash, and the removed text."""
    size = os.fstat(file).st_size
    tail = os.pread(file, _TAIL_BYTES, max(0, size - _TAIL_BYTES))
    # `whole` holds the complete lines, and `rest` a torn entry after them.
    whole, _, rest = tail.rpartition(b"\n")
    chain = whole.rpartition(b"\n")[2].decode("ascii", "replace").rpartition(_CHAIN)[2].removesuffix('"}')
    begun = rest.rstrip(b"\0")  # some file systems leave zeros in place of unwritten data
    # A hash has 64 hex digits, and a torn entry must begin like an entry. Anything else may be another kind of file.
    if (whole and len(chain) != 64) or begun[: len(_ENTRY_PREFIX)] != _ENTRY_PREFIX[: len(begun)]:
        raise ConfigError(
            f"audit_file = {path!r} does not end with a whole entry",
            hint="`fdn audit verify` names the line; keep the file, and name another one",
            key="audit_file",
        )
    if rest:
        os.ftruncate(file, size - len(rest))
    # "zeros" stands for a torn entry of which only zeros were written.
    return chain, begun.decode("ascii", "replace") or "zeros" * bool(rest)


def _is_same_file(path: str, file: int) -> bool:
    try:
        return os.path.samestat(os.stat(path), os.fstat(file))
    except FileNotFoundError:
        return False


def entries(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the entries, oldest first, without verifying their hashes.

    Raises:
        ConfigError: The file cannot be read.
    """
    for number, line in enumerate(_lines(path), 1):
        try:
            yield dict(json.loads(line))
        except ValueError, TypeError:
            yield {"what": "damaged", "why": f"line {number} is not a valid entry"}


def check(path: Path) -> tuple[int, int, str]:
    """Verify the hash chain.

    Returns:
        The number of intact entries, the line number of the first damaged entry or 0, and the last valid hash.

    Raises:
        ConfigError: The file cannot be read.
    """
    chain, number = "", 0
    for number, line in enumerate(_lines(path), 1):
        text, _, stored = line.rpartition(_CHAIN)
        wanted = _next_hash(chain, text)
        if stored != f'{wanted}"}}\n':
            return number - 1, number, chain
        chain = wanted
    return number, 0, chain


def _next_hash(chain: str, text: str) -> str:
    return blake3.blake3((chain + text).encode()).hexdigest()


def _lines(path: Path) -> Iterator[str]:
    try:
        with open(path, encoding="utf-8", errors="replace", newline="\n") as stream:
            yield from stream
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be read: {error.strerror or error}", hint="name the node's audit_file"
        ) from error
