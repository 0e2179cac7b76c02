"""What a transport needs to know of keys. Who belongs is decided above it; see `fdn.keys`.

Keys are those of CURVE (Curve25519), as 32 octets. A peer that dials proves that it holds the secret of its key, and a
listener that it holds the secret of the one it was dialled with.
"""

from collections.abc import Sequence
from typing import Final, Protocol

__all__ = ("OTHER_KEY", "PEER_LACKS_KEYS", "Keys")

# Why a listener hangs up on a dialler that tries which of the nodes it is; it happens whenever somebody has only an
# address.
OTHER_KEY: Final = "it dialled with a key that is not ours"
PEER_LACKS_KEYS: Final = "it runs without keys"  # why a dialler with a key gives up on a listener


class Keys(Protocol):
    """Our pair, and what is known of others. Asked from the loops of all transports that it was given to.

    Attributes:
        public: Our public key.
        secret: Its secret.
    """

    public: bytes
    secret: bytes

    def refusal(self, key: bytes) -> str:
        """Why whoever holds this key may not connect; empty if it may."""

    def listeners(self, peer: str) -> Sequence[bytes]:
        """The keys under which a peer may listen, the likeliest first; of every node if `peer` is empty."""

    def on_refused(self, endpoint: str, who: str, reason: str) -> None:
        """A listener of ours did not let somebody in.

        Args:
            endpoint: The listener.
            who: An address, or empty where libzmq does not tell it.
            reason: For people.
        """
