import json

import msgspec
import pytest

import fdn
import fdn.sync
from fdn.cli.root import run
from fdn.consensus.machine import Get, MachineLimits, Put, TxnResult
from fdn.consensus.machine.commands import TruncatedEntries
from fdn.coordination.key_value.paging import PAGE_ENTRIES_MAX
from fdn.testing import Cluster, virtual


def puts(count, value):
    every = [Put(f"paged/{number:04}", value) for number in range(count)]
    step = 100 if len(value) < 1000 else 1
    return [every[at : at + step] for at in range(0, count, step)]


SHAPES = pytest.mark.parametrize(("count", "size"), [(2100, 1), (19, 900_000)], ids=["many keys", "large values"])


@SHAPES
@virtual
async def test_a_follower_lists_and_counts_everything(count, size):
    async with Cluster(2) as cluster:
        kv = cluster[1].kv
        for some in puts(count, bytes(size)):
            await kv.txn(then=some)
        await kv.put("pagee", "beside the prefix")
        assert [row.key for row in await kv.list("paged/")] == [f"paged/{number:04}" for number in range(count)]
        assert len(await kv.list("paged/", limit=count - 2)) == count - 2
        assert (await kv.txn(then=[Get("paged/", True, limit=1)])).totals == (count,)
        with pytest.raises(fdn.BadRequest, match="UTF-8"):
            await kv.put("caf\udce9", "")
        assert await kv.delete("paged/", prefix=True) == count


@SHAPES
def test_clients_and_commands_list_and_count_everything(agreeing, count, size, capsys):
    for some in puts(count, b"x" * size):
        agreeing.kv.txn(then=some, timeout=30)
    with fdn.sync.Client(agreeing.endpoint, timeout=30) as client:
        assert len(client.kv.list("paged/")) == count
    options = ["paged/", "--json", "--timeout", "30", "-j", agreeing.endpoint]
    assert run(["kv", "ls", *options]) == 0
    assert len(json.loads(capsys.readouterr().out)) == count
    assert run(["kv", "del", "--prefix", *options]) == 0
    assert json.loads(capsys.readouterr().out)["deleted"] == count


def test_a_full_page_is_the_limit_of_the_store():
    assert MachineLimits().rows_max == PAGE_ENTRIES_MAX


def test_totals_do_not_change_snapshots():
    cut, plain = (TxnResult(True, (rows,), 1) for rows in (TruncatedEntries.of((), 5), ()))
    assert msgspec.msgpack.encode(cut) == msgspec.msgpack.encode(plain)
