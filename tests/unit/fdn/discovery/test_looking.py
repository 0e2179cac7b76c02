import asyncio
from pathlib import Path

from fdn.discovery.lookup_once import lookup_once
from fdn.values.discovery_sources import parse_source


def test_every_source_gives_its_own_result(tmp_path: Path) -> None:
    (tmp_path / "nodes").write_text("n1:7400\n")
    sources = ["10.0.0.1:7400", f"file://{tmp_path}/nodes", f"file://{tmp_path}/none"]
    looks = asyncio.run(lookup_once([parse_source(source) for source in sources], "fdn", 5.0))
    assert [look.source for look in looks] == sources
    assert [[*look.found.nodes] for look in looks] == [["tcp://10.0.0.1:7400"], ["tcp://n1:7400"], []]
    assert [bool(look.failure) for look in looks] == [False, False, True]
