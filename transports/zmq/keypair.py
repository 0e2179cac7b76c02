"""Generation of CURVE key pairs."""

import zmq
from zmq.utils import z85

__all__ = ("new_keypair",)


def new_keypair() -> tuple[bytes, bytes]:
    """Return a new public key and its secret, 32 bytes each, from the system's random source."""
    public, secret = zmq.curve_keypair()
    return z85.decode(public), z85.decode(secret)
