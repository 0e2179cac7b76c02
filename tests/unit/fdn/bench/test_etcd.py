"""What of gRPC is written here, against bytes that are known; a real etcd is met in `test_kv`, where there is one."""

import contextlib
import shutil
from unittest.mock import MagicMock

import pytest

from fdn.bench import etcd


def test_numbers_as_in_the_specification():
    assert etcd.varint(1) == b"\x01"
    assert etcd.varint(300) == b"\xac\x02"


def test_a_message_is_taken_apart_as_it_was_made():
    message = etcd.put_request("k" * 200, b"\0\xff")
    assert etcd.decode_fields(message) == {1: b"k" * 200, 2: b"\0\xff"}
    assert etcd.decode_fields(b"\x08\xac\x02") == {1: 300}


def test_missing_prerequisites_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "which", lambda name: None)
    assert "etcd-server" in etcd.skip_reason()


def test_an_error_of_the_benchmark_reaches_its_caller(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    monkeypatch.setattr(etcd, "launch", lambda command, log: contextlib.nullcontext())
    monkeypatch.setattr(etcd, "GrpcConnection", lambda port: contextlib.nullcontext(MagicMock()))
    with pytest.raises(ConnectionResetError), etcd.cluster(tmp_path, 3):
        raise ConnectionResetError
