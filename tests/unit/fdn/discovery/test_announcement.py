import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fdn.discovery.announcement import BYTES_MAX, Announcement, decode_announcement, encode_announcement, secret_key

KEY = secret_key(b"correct horse")
SAID = Announcement("shop", "tcp://10.0.0.1:7400", asks=True)


def test_a_sealed_announcement_opens_only_with_the_same_secret() -> None:
    # libcluster encrypts its gossip, and checks it by nothing: whoever flips a bit changes what is said.
    datagram = encode_announcement(SAID, KEY)
    assert decode_announcement(datagram, KEY) == SAID
    with pytest.raises(ValueError, match="another secret"):
        decode_announcement(datagram, secret_key(b"battery staple"))
    for place in range(4, len(datagram)):
        changed = datagram[:place] + bytes([datagram[place] ^ 1]) + datagram[place + 1 :]
        with pytest.raises(ValueError, match="another secret"):
            decode_announcement(changed, KEY)


@given(st.binary(max_size=BYTES_MAX + 10))
def test_arbitrary_input_is_refused(datagram: bytes) -> None:
    for hostile in (datagram, b"fdn1" + datagram):
        with pytest.raises(ValueError, match=r"."):
            decode_announcement(hostile, KEY)


def test_a_friend_of_another_version_does_no_harm() -> None:
    from blake3 import blake3

    for said in ([1, 2, 3], {"a": 1}, ["shop"]):
        body = msgspec.msgpack.encode(said)
        with pytest.raises(ValueError, match="unknown announcement format"):
            decode_announcement(b"fdn1" + blake3(body, key=KEY).digest() + body, KEY)
