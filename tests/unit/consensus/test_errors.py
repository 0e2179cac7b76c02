import pytest

from fdn.consensus.errors import RemoteProtocolError
from fdn.consensus.raft.messages import decode


def test_decoding_raises_a_protocol_error_with_the_cause():
    with pytest.raises(RemoteProtocolError, match="no Raft message") as caught:
        decode(b"\xc1")
    assert caught.value.__cause__ is not None
