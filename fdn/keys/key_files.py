"""The key folder on disk: secret key files, the authorised set, and the storage keys.

    keys/authorized     the accepted keys, the same on every machine
    keys/NAME.key       NAME's own secret: on its machine only, readable by its user only
    keys/NAME.former    NAME's secrets from before a rotation, until the new key is pushed
    keys/storage-keys   the keys that encrypt stored secrets: each node's key file has a copy

The thin client imports this module, so it must import no third-party library.
"""

import contextlib
import fcntl
import os
import re
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from fdn.consensus.storage.files import sync
from fdn.errors import BadRequest, ConfigError, Conflict, NotFound
from fdn.keys.authorized import Authorized, AuthorizedKey, Line, described
from fdn.keys.revoked_keys import keeping, revocations_in
from fdn.keys.rules import Rule, split_comment
from fdn.values.text import first_names
from fdn.values.text_files import decode, user_path

__all__ = (
    "AUTHORIZED",
    "ClusterSet",
    "KeyFile",
    "KeyFolder",
    "StorageKey",
    "read_authorized",
    "read_former_keys",
    "read_key",
    "write_atomically",
    "write_authorized",
)

AUTHORIZED: Final = "authorized"
_SUFFIX: Final = ".key"
_FORMER_SUFFIX: Final = ".former"
_FORMER_KEY: Final = re.compile(r"^([0-9a-f]{64}) ([0-9a-f]{64})$", re.MULTILINE)
_BYTES_MAX: Final = 16 * 1024 * 1024
_COMMIT_ATTEMPTS: Final = 5  # other operators may commit at the same time
_LINES_SHOWN: Final = 5
_HEAD: Final = "# Secret. Whoever can read this file can pose as {name}.\n"
_STORAGE_KEYS: Final = "storage-keys"
_STORAGE_HEAD: Final = "# Secret. These keys decrypt the secrets of the live configuration, also in backups.\n"
# The line has the form of a comment, so that a reader of the key pair ignores it.
_STORAGE_KEY: Final = re.compile(r"^[ \t]*#[ \t]*storage-key[ \t]+(.*)\n?", re.MULTILINE)


class StorageKey(NamedTuple):
    """An AES-256 key that the nodes share. The key with the highest number encrypts, and each key decrypts."""

    number: int
    secret: bytes

    def __repr__(self) -> str:
        return f"StorageKey({self.number})"


class KeyFile(NamedTuple):
    """The content of a secret key file: a key pair and its owner.

    Attributes:
        entry: The public key, with its owner's role and name.
        secret: The secret key, 32 bytes.
        folder: The folder of the file, which also holds the authorised set.
        storage_keys: The keys for stored secrets. A client has none.
    """

    entry: AuthorizedKey
    secret: bytes
    folder: Path
    storage_keys: tuple[StorageKey, ...] = ()


def read_key(path: str | Path) -> KeyFile:
    """Read a secret key file.

    Raises:
        ConfigError: The file is missing or damaged, or other users can access it.
    """
    try:
        path = Path(user_path(path))
    except ValueError as error:
        raise ConfigError(f"{path} cannot be used: {error}", key="key") from None
    text = _read_secret(path)
    lines = [content for line in text.splitlines() if (content := split_comment(line)[0])]
    try:
        if len(lines) != 1:
            raise ValueError(f"expected one line of ROLE NAME KEY SECRET, found {len(lines)}")
        *public, secret = lines[0].split()
        entry = AuthorizedKey.parse(" ".join(public))
        if len(secret) != 64:
            raise ValueError("the secret has 64 hexadecimal digits")
        return KeyFile(entry, bytes.fromhex(secret), path.parent, _storage_keys(text))
    except ValueError as error:
        raise ConfigError(
            f"{path} is not a key file: {error}", hint="make one with `fdn keys issue`", key="key"
        ) from None


def read_former_keys(folder: Path, name: str) -> list[tuple[bytes, bytes]]:
    """Return the public and secret keys of `name` that unpushed rotations have replaced, the newest first."""
    try:
        text = _read_secret(folder / f"{name}{_FORMER_SUFFIX}")
    except ConfigError:
        return []
    return [(bytes.fromhex(public), bytes.fromhex(secret)) for public, secret in _FORMER_KEY.findall(text)]


def read_authorized(folder: Path) -> Authorized:
    """Read the authorised set in `folder`.

    Raises:
        ConfigError: The file is missing or damaged, or other users can write it.
    """
    path = folder / AUTHORIZED
    # 0o022 is write permission for the group or for others.
    content = _read(path, forbidden=0o022, risk="others can write it, and could let themselves in", chmod_hint="go-w")
    try:
        return Authorized.parse(decode(content, str(path), strict=False))  # a bad line must not hide a revocation
    except ValueError as error:
        raise ConfigError(f"{path}: {error}", hint="edit the file with `fdn keys`", key="key") from None


def write_authorized(folder: Path, authorized: Authorized, mode: int = 0o644) -> None:
    """Replace the authorised set, and keep the comments in its file.

    Raises:
        OSError: It cannot be written.
    """
    path = folder / AUTHORIZED
    try:
        text = authorized.merged_into(decode(path.read_bytes(), str(path), strict=False))
    except FileNotFoundError, PermissionError:
        text = str(authorized)
    write_atomically(path, text, mode)


class ClusterSet(Protocol):
    """The authorised set of a running cluster."""

    def get(self, *, for_change: bool = False) -> Authorized:
        """Return the set, with the revocations of all members. `for_change` raises `Conflict` if it is ambiguous."""

    def put(self, wanted: Authorized) -> int:
        """Replace the set, and return its new revision. Raise `Conflict` if `wanted` is outdated."""


class _Change(NamedTuple):
    added: Sequence[Line] = ()
    removed: Sequence[Line] = ()


# Returns a change, given the keys and the rules that the folder or its cluster has.
_Plan = Callable[[list[AuthorizedKey], list[Rule]], _Change]


class KeyFolder:
    """The operations of `fdn keys` on a key folder. A lock serialises changes, and each file is replaced atomically.

    With a `cluster`, each change is committed there first. If that fails, the folder stays as it is.
    """

    def __init__(self, path: Path, cluster: ClusterSet | None = None) -> None:
        self.path = path
        self._cluster = cluster

    def init(self) -> None:
        """Create the folder with an empty authorised set and a storage key.

        Raises:
            Conflict: The folder already has an authorised set.
            ConfigError: The folder or its files cannot be created.
        """
        if (self.path / AUTHORIZED).exists():
            raise Conflict(f"{self.path} holds keys already", hint="`fdn keys ls` shows them")
        try:
            self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
            if not self._storage_keys():
                self._add_storage_key()
            write_authorized(self.path, Authorized())
        except OSError as error:
            raise _unusable(self.path, error) from error

    def authorized(self) -> Authorized:
        """Read the folder's authorised set.

        Raises:
            ConfigError: As `read_authorized`.
        """
        return read_authorized(self.path)

    def issue(
        self, entry: AuthorizedKey, secret: bytes, *, is_rotation: bool = False, keeps_expiry: bool = False
    ) -> Path:
        """Authorise a new key, write its key file, and return the file's path.

        Args:
            is_rotation: Whether this is a rotation. The owner's existing keys stay authorised, and the new key takes
                their role.
            keeps_expiry: Whether a rotated key takes the expiry of the owner's newest key.

        Raises:
            BadRequest: The new key would have expired, or would be a node's key for a name with allow rules.
            Conflict: The name already has a key, and `is_rotation` is false.
            NotFound: The name has no key, and `is_rotation` is true.
            ConfigError: The files cannot be used.
        """
        name = entry.name
        theirs: list[AuthorizedKey] = []

        def plan(entries: list[AuthorizedKey], rules: list[Rule]) -> _Change:
            nonlocal entry, theirs
            theirs = [each for each in entries if each.name == name]
            if is_rotation and not theirs:
                raise NotFound(f"{name!r} has no key here", hint="`fdn keys ls` lists the names with a key")
            if theirs and not is_rotation:
                raise Conflict(f"{name!r} has a key already", hint=f"give it another with `fdn keys rotate {name}`")
            if not theirs:
                _refuse_idle_rules(entry, rules)
                return _Change([entry])
            entry = entry._replace(role=theirs[0].role, until=theirs[-1].until if keeps_expiry else entry.until)
            if keeps_expiry and entry.is_expired(time.time()):
                raise BadRequest(f"the key of {name} has expired at {entry.until}", hint="pass --days for a new expiry")
            return _Change([entry])

        # The cluster must not get a key whose file cannot be written.
        storage_keys = self._storage_keys()
        if self._cluster is not None and not os.access(self.path, os.W_OK):
            raise ConfigError(f"{self.path} cannot be written", hint="pass --dir with a copy of the folder", key="key")
        self._change(plan)
        storage = _storage_lines(storage_keys if entry.role == "node" else ())
        # Authorise the key before writing its file. A node that starts in between uses its old key, which is still
        # valid.
        path = self.path / f"{name}{_SUFFIX}"
        try:
            self._keep_former_keys(name, {each.key for each in theirs})
            write_atomically(
                # The key file has no expiry: only the authorised set states it.
                path,
                f"{_HEAD.format(name=name)}{entry._replace(until='')} {secret.hex()}\n{storage}",
                0o600,
            )
        except OSError as error:
            raise _unusable(path, error) from error
        if self._cluster is not None:
            self.forget_former_keys(Authorized([entry]))
        return path

    def _keep_former_keys(self, name: str, authorized: set[bytes]) -> None:
        """Save the authorised key pairs of a name whose key file is about to be replaced."""
        pairs = read_former_keys(self.path, name)
        with contextlib.suppress(ConfigError):  # the key file may have moved to its machine
            current = read_key(self.path / f"{name}{_SUFFIX}")
            pairs.insert(0, (current.entry.key, current.secret))
        path = self.path / f"{name}{_FORMER_SUFFIX}"
        if lines := [f"{public.hex()} {secret.hex()}\n" for public, secret in pairs if public in authorized]:
            write_atomically(path, _HEAD.format(name=name) + "".join(lines), 0o600)
        else:
            path.unlink(missing_ok=True)

    def forget_former_keys(self, pushed: Authorized) -> None:
        """Delete the former secrets of each name whose present key is in the set that the cluster has accepted."""
        for name in {path.stem for path in self.path.glob(f"*{_FORMER_SUFFIX}")}:
            with contextlib.suppress(ConfigError, OSError):
                present = self.path / f"{name}{_SUFFIX}"
                is_accepted = not present.exists() or pushed.owner(read_key(present).entry.key)
                if is_accepted and read_former_keys(self.path, name):
                    (self.path / f"{name}{_FORMER_SUFFIX}").unlink()

    def rotate_storage_key(self) -> list[Path]:
        """Add a storage key, and copy all storage keys into the nodes' key files in this folder. Returns those files.

        Raises:
            ConfigError: The files cannot be used.
        """
        with self._locked() as authorized:
            paths = {self.path / f"{entry.name}{_SUFFIX}" for entry in authorized.entries if entry.role == "node"}
            texts = {path: _read_secret(path) for path in sorted(paths) if path.exists()}
            try:
                # The nodes' key files may hold storage keys that `storage-keys` lacks, so these are merged in first.
                self._add_storage_key(key for path in texts for key in read_key(path).storage_keys)
                storage = _storage_lines(self._storage_keys())
                for path, text in texts.items():
                    write_atomically(path, f"{_STORAGE_KEY.sub('', text).rstrip()}\n{storage}", 0o600)
            except OSError as error:
                raise _unusable(self.path, error) from error
        return list(texts)

    def _storage_keys(self) -> tuple[StorageKey, ...]:
        path = self.path / _STORAGE_KEYS
        try:
            return _storage_keys(_read_secret(path)) if path.exists() else ()
        except ValueError as error:
            raise ConfigError(f"{path} is damaged: {error}", hint="copy the lines of a node's key file") from None

    def _add_storage_key(self, others: Iterable[StorageKey] = ()) -> None:
        keys = sorted({*self._storage_keys(), *others})
        keys.append(StorageKey(keys[-1].number + 1 if keys else 1, os.urandom(32)))
        write_atomically(self.path / _STORAGE_KEYS, _STORAGE_HEAD + _storage_lines(keys), 0o600)

    def authorize(self, entry: AuthorizedKey) -> None:
        """Authorise a public key that was generated elsewhere.

        Raises:
            BadRequest: It is a node's first key, and its name has allow rules.
            ConfigError: The key has another owner or expiry, or its name has the other role.
        """

        def plan(entries: list[AuthorizedKey], rules: list[Rule]) -> _Change:
            if all(each.name != entry.name for each in entries):
                _refuse_idle_rules(entry, rules)
            return _Change([entry])

        self._change(plan)

    def revoke(self, who: str) -> list[AuthorizedKey]:
        """Revoke all keys of the name `who`, or the one key whose hex digits begin with `who`. Return the revoked keys.

        Raises:
            NotFound: No key matches.
            Conflict: Several keys begin with these digits.
        """

        def plan(entries: list[AuthorizedKey], rules: list[Rule]) -> _Change:
            gone = [each for each in entries if each.name == who]
            if not gone:
                gone = [each for each in entries if len(who) >= 8 and each.key.hex().startswith(who)]
                if len(gone) > 1:
                    raise Conflict(f"{len(gone)} keys begin with {who}", hint="give more digits")
            if not gone:
                raise NotFound(f"{who!r} has no key here", hint="give a name, or 8 digits of a key: `fdn keys ls`")
            return _Change(removed=gone)

        return [each for each in self._change(plan).removed if isinstance(each, AuthorizedKey)]

    def set_rule(self, rule: Rule, *, remove: bool = False) -> None:
        """Add a rule, replacing any rule with the same WHO, ACT and WHAT. With `remove`, only remove such a rule.

        Raises:
            BadRequest: The rule allows something to a node.
            NotFound: `remove` is set, and no rule matches.
            ConfigError: The files cannot be used.
        """

        def plan(entries: list[AuthorizedKey], rules: list[Rule]) -> _Change:
            # `[1:]` is a rule without its effect.
            same = [each for each in rules if each[1:] == rule[1:]]
            if remove:
                if not same:
                    raise NotFound(f"no rule matches `{' '.join(rule[1:])}`", hint="`fdn acl ls` lists the rules")
                return _Change(removed=same)
            if rule.effect == "allow" and rule.who in ("@node", *(it.name for it in entries if it.role == "node")):
                raise BadRequest(
                    f"`{rule}` would change nothing: a node's key may do everything that no rule denies",
                    hint="revoke the key and issue it with --client; `fdn acl set default` removes a deny rule",
                )
            return _Change([rule], [each for each in same if each != rule])

        self._change(plan)

    def push(self, cluster: ClusterSet) -> Authorized:
        """Replace a cluster's set with the folder's, and return it with its new revision.

        Raises:
            Conflict: The folder is outdated, or its set would undo a revocation.
        """
        with self._locked() as own:
            agreed = Authorized(own.entries, cluster.put(own), own.rules.all)
            self._write_copy(agreed)
        self.forget_former_keys(agreed)
        return agreed

    def pull(self, cluster: ClusterSet) -> Authorized:
        """Replace the folder's set with a cluster's, and return it.

        Raises:
            Conflict: The folder has revocations that the cluster lacks.
        """
        with self._locked() as own:
            theirs = cluster.get()
            # A line that an older folder lacks may be new, so only its comments tell its revocations.
            is_current = own.revision >= theirs.revision and own.is_related(theirs)
            if undone := [it for it in revocations_in(own, theirs if is_current else None) if not theirs.obeys(it)]:
                remedy = "run `fdn keys push` first" if is_current else "repeat each with `fdn keys` or `fdn acl`"
                raise Conflict(
                    f"this pull would drop unpushed revocations: {first_names(described(undone), _LINES_SHOWN)}",
                    hint=f"{remedy}; to drop them, copy a node's `authorized` to {self.path}",
                )
            self._write(theirs)
        return theirs

    def _change(self, plan: _Plan) -> _Change:
        """Make one change in the cluster, if there is one, and in the folder."""
        with self._locked() as own:
            if self._cluster is None:
                change = plan([*own.entries], [*own.rules.all])
                self._write(self._changed(own, change))
                return change
            attempts_left = _COMMIT_ATTEMPTS
            while True:
                change, wanted, copy = self._drafted(own, self._cluster.get(for_change=True), plan)
                try:
                    revision = self._cluster.put(wanted)
                    break
                except Conflict:
                    attempts_left -= 1
                    if not attempts_left:
                        raise
            unpushed = (it for it in revocations_in(copy) if not wanted.obeys(it))
            self._write_copy(Authorized(copy.entries, revision, copy.rules.all, unpushed))
            return change

    def _drafted(self, own: Authorized, theirs: Authorized, plan: _Plan) -> tuple[_Change, Authorized, Authorized]:
        """Return a change, and the cluster's and the folder's set with it. The folder's other changes stay unpushed."""
        if own.revision > theirs.revision:
            raise Conflict(
                f"{self.path / AUTHORIZED} has revision {own.revision}, and the cluster only {theirs.revision}",
                hint="the cluster has lost changes: run `fdn keys push` first",
            )
        if own.revision == theirs.revision:
            copy = keeping(own, revocations_in(theirs))
        else:  # an outdated folder becomes a copy of the cluster's set
            copy = keeping(theirs, revocations_in(own))
        entries = {it.key: it for it in (*theirs.entries, *copy.entries)}
        change = plan([*entries.values()], [*dict.fromkeys((*theirs.rules.all, *copy.rules.all))])
        return change, self._changed(theirs, change), self._changed(copy, change)

    def _changed(self, authorized: Authorized, change: _Change) -> Authorized:
        try:
            return authorized.changed(change.added, change.removed)
        except ValueError as error:
            raise ConfigError(f"{self.path / AUTHORIZED} cannot be changed so: {error}", key="key") from None

    def _write(self, authorized: Authorized) -> None:
        try:
            write_authorized(self.path, authorized)
        except OSError as error:
            raise _unusable(self.path / AUTHORIZED, error) from error

    def _write_copy(self, committed: Authorized) -> None:
        """Write a set after its commit. A read-only folder keeps its older revision, which no push accepts."""
        with contextlib.suppress(OSError):
            write_authorized(self.path, committed)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[Authorized]:
        """Lock the folder, and yield its set."""
        try:
            lock = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise _unusable(self.path, error) from error
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield read_authorized(self.path)
        finally:
            os.close(lock)


def _refuse_idle_rules(entry: AuthorizedKey, rules: Iterable[Rule]) -> None:
    """Refuse a node's key for a name with allow rules, because they show that the name should have fewer rights."""
    if entry.role == "node" and (idle := [it for it in rules if (it.effect, it.who) == ("allow", entry.name)]):
        raise BadRequest(
            f"a node's key may do everything, and {entry.name} has the rule `{idle[0]}`",
            hint="pass --client, or remove its allow rules with `fdn acl set default`",
        )


def _storage_keys(text: str) -> tuple[StorageKey, ...]:
    keys = []
    for line in _STORAGE_KEY.findall(text):
        if not (found := re.fullmatch(r"([1-9][0-9]{0,7})\s+([0-9a-fA-F]{64})\s*", line)):
            raise ValueError("a storage key has a number and 64 hexadecimal digits")
        keys.append(StorageKey(int(found[1]), bytes.fromhex(found[2])))
    return tuple(keys)


def _storage_lines(keys: Iterable[StorageKey]) -> str:
    return "".join(f"# storage-key {key.number} {key.secret.hex()}\n" for key in keys)


def _read_secret(path: Path) -> str:
    content = _read(path, forbidden=0o077, risk="others can read it, and could pose as its owner", chmod_hint="600")
    return decode(content, str(path))


def _read(path: Path, forbidden: int, risk: str, chmod_hint: str) -> bytes:
    """Read a file, unless it has one of the `forbidden` mode bits, or belongs to another user than this one or root."""
    try:
        with open(path, "rb") as stream:
            status = os.fstat(stream.fileno())
            if stat.S_IMODE(status.st_mode) & forbidden or status.st_uid not in (0, os.geteuid()):
                theirs = status.st_uid not in (0, os.geteuid())
                raise ConfigError(
                    f"{path} is not safe: {'it belongs to another user' if theirs else risk}",
                    hint=f"chown it to the user of this process, and chmod {chmod_hint} {path}",
                    key="key",
                )
            return stream.read(_BYTES_MAX)
    except OSError as error:
        raise _unusable(path, error) from error


def _unusable(path: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"{path} cannot be used: {error.strerror}", hint="begin with `fdn keys init`, then `fdn keys issue`", key="key"
    )


def write_atomically(path: Path, text: str, mode: int) -> None:
    """Replace a file atomically. A failure leaves no temporary file, and the file's mode never exceeds `mode`."""
    fresh = path.with_name(f".{path.name}.{os.urandom(8).hex()}")
    descriptor = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with open(descriptor, "w", encoding="utf-8", errors="surrogateescape") as stream:
            os.fchmod(descriptor, mode)
            stream.write(text)
            stream.flush()
            sync(descriptor)
        os.replace(fresh, path)
    except BaseException:
        fresh.unlink(missing_ok=True)
        raise
