"""What is said to etcd's lock service, against bytes that are known; a real one is met in `test_lock`."""

import pytest

from fdn.bench import etcd_lock
from fdn.bench.etcd import decode_fields
from fdn.errors import Error


def test_a_request_names_lock_and_lease():
    assert decode_fields(etcd_lock._lock_request("a", 300)) == {1: b"a", 2: 300}


def test_no_key_is_no_lock():
    assert etcd_lock._key(b"\x12\x01k") == b"k"
    with pytest.raises(Error, match="did not grant"):
        etcd_lock._key(b"")
