"""The transport's interface to CURVE keys. The layer above decides which keys are authorised; see `fdn.keys`.

A key is a Curve25519 key of 32 octets. A dialler proves that it holds the secret of its key. A listener proves that it
holds the secret of the key it was dialled with.
"""

from collections.abc import Sequence
from typing import Final, Protocol

__all__ = ("OTHER_KEY", "PEER_LACKS_KEYS", "Keys")

# The reason when a listener hangs up on a dialler that tried the wrong node's key. This is normal for a dialler that
# knows only an address.
OTHER_KEY: Final = "it dialled with a key that is not ours"
PEER_LACKS_KEYS: Final = "it runs without keys"  # why a dialler with a key gives up on a listener


class Keys(Protocol):
    """This node's key pair and the authorised keys of its peers. Called from the loop of each transport that uses it.

    Attributes:
        public: Our public key.
        secret: Its secret.
    """

    public: bytes
    secret: bytes

    def refusal(self, key: bytes) -> str:
        """Return why a peer with this key may not connect; empty if it may."""

    def listeners(self, peer: str) -> Sequence[bytes]:
        """Return the keys under which a peer may listen, the likeliest first; those of all nodes if `peer` is empty."""

    def on_refused(self, endpoint: str, who: str, reason: str) -> None:
        """Report that one of this node's listeners refused a peer.

        Args:
            endpoint: The listener.
            who: The peer's address, or empty where libzmq does not tell it.
            reason: Human-readable text.
        """
