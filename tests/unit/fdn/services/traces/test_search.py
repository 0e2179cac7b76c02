import asyncio
import random
from unittest import mock

from fdn.scopes.context import Scope
from fdn.services.traces import search
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.traces.shop import ask, started


@virtual
async def test_concurrent_searches_share_one_pass():
    async with Cluster() as cluster:
        n1, n2, _ = await started(cluster)
        ids = [await n1.call("order", 0) for _ in range(5)]
        await ask(n2, "trace.spans", keys=[])
        searching = n2._parts.get("traces")._search  # other nodes in this process may search for the same seeded ids
        with mock.patch.object(searching, "_candidates", wraps=searching._candidates) as passes:
            found = await asyncio.gather(*(ask(n2, "trace.spans", keys=[bytes.fromhex(it)]) for it in ids))
        assert passes.call_count == 1
        assert [[record[0] for record in records] for records, _ in found] == [[it, it] for it in ids]


@virtual
async def test_a_search_reads_few_entries_and_finds_what_the_ring_holds():
    async with Cluster(1, parts={"traces": {"spans_max": 1000}}) as cluster:
        await ask(cluster[0], "trace.spans", keys=[])
        kernel, rng = cluster[0]._parts.get("traces").kernel, random.Random(1)
        ring, meter = kernel.recorder.spans.entries, kernel.recorder.tables["call.in"]["order"]
        searching, ids = search.RingSearch(kernel, 1000), []
        for added in (10, 54, 1, 700, 300, 63, 0, 999, 1000, 2500, 130):
            for _ in range(added):
                ids.append(rng.randbytes(16))
                ring.append((meter, 0.0, 0.0, Scope(ids[-1], call_id=len(ids)), "", 0, None))
            held = {it[3].trace_id for it in ring if it[3]}
            numbers = {len(ids), *rng.sample(range(1, len(ids) + 1), 2), *(max(1, len(ids) - it) for it in (999, 1000))}
            with mock.patch.object(search, "_matching", wraps=search._matching) as passes:
                found = await searching.find([it if it % 2 else ids[it - 1] for it in numbers])
            assert {it.call_id for it in found} == {it for it in numbers if ids[it - 1] in held}
            assert len(passes.call_args.args[0]) < 6 * search._BLOCK
