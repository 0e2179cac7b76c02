import pytest

from fdn.consensus import raft
from fdn.consensus.errors import RemoteProtocolError


def test_decoding_raises_a_protocol_error_with_the_cause():
    with pytest.raises(RemoteProtocolError, match="no Raft message") as caught:
        raft.decode(b"\xc1")
    assert caught.value.__cause__ is not None
