"""A client's CURVE credentials: its own key pair, and the public keys of the nodes that it trusts.

The client starts with the node keys of its file `authorized`. Its authenticated node then reports the cluster's node
keys, at each connection and after each change:

- A report with a higher revision replaces the trusted keys, and one with a lower revision is ignored.
- With equal revisions, either side may be outdated. The report adds its keys, and revokes only those that the same node
  has reported before.
- A changed file replaces all that the client has learned.
"""

import contextlib
import weakref
from collections.abc import Callable, Collection
from pathlib import Path

from fdn.errors import ConfigError
from fdn.keys.authorized import Authorized, AuthorizedKey
from fdn.keys.key_files import read_authorized, read_former_keys, read_key

__all__ = ("ClientKeys",)


class _TrustedNodes:
    """The node keys that the clients of one key folder trust. Threads share it, so its values are never mutated."""

    def __init__(self, file: Authorized) -> None:
        self.entries: dict[bytes, AuthorizedKey]
        self._file: Authorized
        self._revision: int
        self._revoked: frozenset[bytes]
        self._reset(file)

    def on_file(self, file: Authorized) -> None:
        if (file.revision, file.entries) != (self._file.revision, self._file.entries):
            self._reset(file)

    def on_report(self, revision: int, reported: dict[bytes, AuthorizedKey], earlier: Collection[bytes]) -> None:
        """Apply a node's report. `earlier` has the keys of that node's previous report, if there is one."""
        if revision > self._revision:
            self.entries = reported
            self._revision = revision
            self._revoked = frozenset()
        elif revision == self._revision:
            added = reported.keys() - earlier if earlier else set()
            self._revoked = (self._revoked - added) | {key for key in earlier if key not in reported}
            self.entries = {key: it for key, it in (self.entries | reported).items() if key not in self._revoked}

    def _reset(self, file: Authorized) -> None:
        self.entries = {it.key: it for it in file.entries if it.role == "node"}
        self._revision = file.revision
        self._revoked = frozenset[bytes]()
        self._file = file


# By key folder. A further client, such as that of a direct call, needs the keys that the first has learned.
_trusted: "weakref.WeakValueDictionary[Path, _TrustedNodes]" = weakref.WeakValueDictionary()


class ClientKeys:
    """A client's key pair, and the authorised keys of nodes.

    Args:
        path: The key file of a client or a node. The file of the authorised keys is in the same folder.

    Attributes:
        public: The client's public key, 32 bytes.
        secret: The client's secret key.
        former: The public and secret keys that a rotation has replaced, for a cluster that lacks the new key.
        name: The name of the key's owner. The client's id must begin with it.

    Raises:
        ConfigError: A file cannot be used.
    """

    def __init__(self, path: str, wall: Callable[[], float]) -> None:
        own = read_key(path)
        self.public, self.secret, self.name = own.entry.key, own.secret, own.entry.name
        self.former = read_former_keys(own.folder, self.name)
        self._folder = own.folder.absolute()
        self._wall = wall
        self._trusted = _trusted.setdefault(self._folder, _TrustedNodes(read_authorized(own.folder)))
        self._last_report: dict[str, Collection[bytes]] = {}  # the keys of the latest report, by its node's id

    def nodes(self, first: Collection[bytes] = ()) -> list[bytes]:
        """Reload the authorised keys, and return the node keys that are valid now. The keys in `first` come first."""
        self._reload()
        valid = (key for key, it in self._trusted.entries.items() if not it.is_expired(self._wall()))
        return sorted(valid, key=lambda key: key not in first)

    def learn(self, report: object) -> None:
        """Apply the body of a node's notice `fdn.node_keys`. A malformed or empty one changes nothing."""
        match report:
            case {"node": str(node), "revision": int(revision), "keys": [_, *_] as lines}:
                with contextlib.suppress(ValueError):
                    entries = (AuthorizedKey.parse(str(line)) for line in lines)
                    reported = {it.key: it for it in entries if it.role == "node"}
                    self._reload()
                    self._trusted.on_report(revision, reported, self._last_report.get(node, ()))
                    self._last_report = {node: reported}

    def _reload(self) -> None:
        # the file was valid at the start, and later damage must not lock the client out
        with contextlib.suppress(ConfigError):
            self._trusted.on_file(read_authorized(self._folder))
