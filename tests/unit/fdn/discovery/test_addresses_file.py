import asyncio
from pathlib import Path

import pytest

from fdn.discovery.addresses_file import AddressesFile, read_address
from fdn.discovery.strategy import LookFailed
from fdn.values.discovery_sources import parse_source
from tests.unit.fdn.discovery.around import AROUND
from tests.unit.fdn.harness import virtual


@pytest.mark.parametrize(
    ("written", "address"),
    [
        ("10.0.0.1:7500", "tcp://10.0.0.1:7500"),
        ("tcp://n1.example.org:7500", "tcp://n1.example.org:7500"),
        ("n1.example.org", "tcp://n1.example.org:7400"),
        ("[::1]:7500", "tcp://[::1]:7500"),
        ("'n1.example.org'.", "tcp://n1.example.org:7400"),
    ],
)
def test_addresses(written: str, address: str) -> None:
    assert read_address(written) == address


@virtual
async def test_a_change_is_reported_when_it_is_made(tmp_path: Path) -> None:
    path = tmp_path / "nodes"
    path.write_text("# the shop\nn1:7400\n\nn2:7400 % the second\n")
    file = AddressesFile(parse_source(f"file://{path}"), AROUND)
    assert (await file.lookup()).nodes == {"tcp://n1:7400": f"{path}:2", "tcp://n2:7400": f"{path}:4"}
    looking = asyncio.create_task(file.lookup())
    await asyncio.sleep(60)
    assert not looking.done()
    path.write_text("n3:7400\n")
    assert [*(await looking).nodes] == ["tcp://n3:7400"]


@virtual
async def test_an_unreadable_file_is_an_error_and_not_an_empty_list(tmp_path: Path) -> None:
    path = tmp_path / "nodes"
    file = AddressesFile(parse_source(f"file://{path}"), AROUND)
    with pytest.raises(LookFailed, match="cannot be read: No such file"):
        await file.lookup()
    path.write_text("\nn 2\n")
    with pytest.raises(LookFailed, match=r":2: 'n 2': .* is neither a host name nor an address"):
        await file.lookup()
    path.write_bytes(b"k\xf6ln")
    with pytest.raises(LookFailed, match="not UTF-8"):
        await file.lookup()
    path.write_bytes(b"#" * (1024 * 1024 + 1))
    with pytest.raises(LookFailed, match="larger than"):
        await file.lookup()
    path.write_text("n1:7400\n")
    assert [*(await file.lookup()).nodes] == ["tcp://n1:7400"]


@virtual
async def test_a_bad_line_is_named_and_hides_no_good_one(tmp_path):
    path = tmp_path / "nodes"
    path.write_bytes(b'\xef\xbb\xbf"N1:1",\r\nn2:22OO4\r\n[fe80::1%eth0]:3 % Bonn\r\nb nn\r\ntcp://n5/\r\n7400')
    found = await AddressesFile(parse_source(f"FILE://{path} "), AROUND).lookup()
    assert [*found.nodes] == ["tcp://n1:1", "tcp://[fe80::1%eth0]:3", "tcp://n5:7400"]
    assert [number for number in range(7) if f"{path}:{number}: " in found.fault] == [2, 4, 6]
    assert not found.is_whole
