import zmq
from zmq.utils import z85

from fdn.transports.zmq.keypair import new_keypair


def test_a_pair_belongs_together_and_is_new():
    public, secret = new_keypair()
    assert z85.encode(public) == zmq.curve_public(z85.encode(secret))
    assert len(public) == len(secret) == 32
    assert new_keypair()[1] != secret
