"""Compressed batches as docs/spec/0001-wire.md, section 4.14, has them."""

import json
from pathlib import Path
from typing import Any

import pytest

from fdn.transports.compression import decompress_frame
from fdn.transports.errors import MalformedBatch

VECTORS: dict[str, Any] = json.loads((Path(__file__).parent / "vectors.json").read_text(encoding="utf-8"))


@pytest.mark.parametrize("vector", VECTORS["packed"], ids=lambda vector: vector["name"])
def test_a_packed_batch_is_read(vector: dict[str, str]):
    assert decompress_frame(bytes.fromhex(vector["hex"])).hex() == vector["batch"]


@pytest.mark.parametrize("vector", VECTORS["packed_refused"], ids=lambda vector: vector["name"])
def test_a_malformed_packed_frame_is_refused(vector: dict[str, str]):
    with pytest.raises(MalformedBatch):
        decompress_frame(bytes.fromhex(vector["hex"]))
