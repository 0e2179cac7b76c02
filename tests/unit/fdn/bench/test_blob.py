import json

import pytest

from fdn.bench.blob import BlobPlan, measure_blob


@pytest.mark.long
def test_the_blob_arrives_whole_each_time() -> None:
    said: list[str] = []
    result = measure_blob(BlobPlan(size=3_000_000, times=2, say=said.append))
    assert json.dumps(result)  # as the command prints it
    for way in ("frames", "shared"):
        assert result[way]["received"] == [3_000_000, 3_000_000]
        assert result[way]["mb_s"] > 0
        assert set(result[way]["extra_mib"]) == {"holder", "taker"}
    assert result["size"] == 3_000_000
    assert said[0] == "frames: creating the blob"


@pytest.mark.long
def test_the_blob_arrives_whole_over_connections_that_are_cut() -> None:
    result = measure_blob(BlobPlan(size=24_000_000, times=1, cuts=2))
    for way in ("frames", "shared"):
        assert result[way]["whole"]
        assert result[way]["received"] == [24_000_000]
        [cut] = result[way]["cut"]
        assert len(cut) == 2
        assert all(cut)
