import fcntl
import os
from unittest.mock import Mock

import pytest

from fdn.consensus.storage.files import replace_file, verified, with_checksum


def test_no_flipped_bit_changes_a_verified_value():
    stored = with_checksum(plain := b'{"release":7}')
    assert verified(stored) == verified(plain) == plain
    for at in range(len(plain) - 1):
        with pytest.raises(ValueError, match="checksum"):
            verified(stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :])


def test_macos_gets_a_full_sync_of_the_file_and_its_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control := Mock())
    monkeypatch.setattr(os, "fsync", None)
    replace_file(tmp_path / "file", b"content")
    assert [call.args[1] for call in control.call_args_list] == [51, 51]
