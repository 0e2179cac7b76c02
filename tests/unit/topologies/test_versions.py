import msgpack
import msgspec
import pytest

from fdn.topologies.errors import RemoteProtocolError
from fdn.topologies.versioning import pack, unpack


class Word(msgspec.Struct, array_like=True, tag=True):
    text: str


def test_the_version_comes_first():
    assert msgpack.unpackb(pack(3, Word("a"))) == [3, ["Word", "a"]]
    assert bytes(unpack(pack(3, Word("a")), 3)) == msgpack.packb(["Word", "a"])


def test_another_version_is_refused_by_its_number():
    with pytest.raises(RemoteProtocolError, match="version 4; this node speaks version 3"):
        unpack(pack(4, Word("a")), 3)


def test_nonsense_has_no_version():
    with pytest.raises(msgspec.MsgspecError):
        unpack(b"\xc0", 1)
