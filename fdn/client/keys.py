"""The keys of a client: its own, and those of the nodes that it may talk to."""

from collections.abc import Callable, Collection

from fdn.errors import ConfigError
from fdn.keys.files import read_authorized, read_key

__all__ = ("ClientKeys",)


class ClientKeys:
    """A client's key pair, and the authorised keys of nodes.

    Args:
        path: A key file, of a client or a node; the authorised set lies beside it.
        wall: Seconds since 1970.

    Attributes:
        public: Our public key, 32 octets.
        secret: Its secret.
        name: Whose it is; our id has to begin with it.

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
        """The keys under which nodes may listen now, those in `first` before the others."""
        try:
            self._authorized = read_authorized(self._folder)
        except ConfigError:
            pass  # the file was valid at the start: later damage must not cut us off
        return sorted(self._authorized.nodes(self._wall()), key=lambda key: key not in first)
