import asyncio

import fdn
from tests.unit.fdn.services.traces.shop import ask


def test_a_restarted_node_has_its_earlier_entries(tmp_path):
    async def run(**settings):
        async with fdn.Node(name="n1", bind="tcp://127.0.0.1:0", data_dir=str(tmp_path), **settings) as node:
            return (await ask(node, "journal.read", kinds=["deployment"], timeout_s=20))["entries"]

    (first,) = asyncio.run(run())
    before, after = asyncio.run(run(tags=["zone=a"]))
    assert before == first
    assert after["text"] != before["text"]


def test_no_orderly_restart_counts_as_a_crash(tmp_path):
    async def run():
        async with fdn.Node(name="n1", bind="tcp://127.0.0.1:0", data_dir=str(tmp_path)) as node:
            return (await ask(node, "journal.read", kinds=["deployment", "member"], timeout_s=20))["entries"]

    *_, entries = [asyncio.run(run()) for _ in range(3)]
    assert [it["kind"] for it in entries] == ["deployment", "member"] * 2 + ["deployment"]
