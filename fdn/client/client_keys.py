"""A client's CURVE credentials: its own key pair, and the public keys of the nodes that it trusts."""

from collections.abc import Callable, Collection

from fdn.errors import ConfigError
from fdn.keys.key_files import read_authorized, read_key

__all__ = ("ClientKeys",)


class ClientKeys:
    """A client's key pair, and the authorised keys of nodes.

    Args:
        path: The key file of a client or a node. The file of the authorised keys is in the same folder.
        wall: Returns the seconds since 1970.

    Attributes:
        public: The client's public key, 32 bytes.
        secret: The client's secret key.
        name: The name of the key's owner. The client's id must begin with it.

    Raises:
        ConfigError: A file cannot be used.
    """

    def __init__(self, path: str, wall: Callable[[], float]) -> None:
        own = read_key(path)
        self.public, self.secret, self.name = own.entry.key, own.secret, own.entry.name
        self._folder = own.folder
        self._wall = wall
        self._authorized = read_authorized(own.folder)

    def nodes(self, first: Collection[bytes] = ()) -> list[bytes]:
        """Reload the authorised keys, and return the node keys that are valid now. The keys in `first` come first."""
        try:
            self._authorized = read_authorized(self._folder)
        except ConfigError:
            pass  # the file was valid at the start, and later damage must not lock the client out
        return sorted(self._authorized.node_keys(self._wall()), key=lambda key: key not in first)
