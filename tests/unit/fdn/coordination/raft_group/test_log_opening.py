import asyncio
import os
import stat
import types

import pytest

from fdn.coordination.raft_group.log_opening import _read_state
from fdn.errors import ConfigError
from fdn.testing import Cluster, virtual


@pytest.mark.parametrize("content", [b"", b"no database" * 200], ids=["emptied", "overwritten"])
@virtual
async def test_a_damaged_log_is_refused_with_the_advice_to_delete_it(tmp_path, content):
    async with Cluster(1, data_dir=str(tmp_path)) as cluster:
        await cluster[0].kv.put("k", "v")
        await cluster[0].stop()
        (tmp_path / "consensus/raft.sqlite").write_bytes(content)
        with pytest.raises(ConfigError, match=r"raft\.sqlite") as refused:
            await cluster.start(0)
        assert f"move {tmp_path}/consensus aside" in refused.value.hint


@virtual
async def test_stored_files_are_private_whatever_the_umask_and_their_former_mode(tmp_path, request):
    former = os.umask(0)
    request.addfinalizer(lambda: os.umask(former))

    def exposed():
        return [path.name for path in tmp_path.rglob("*") if stat.S_IMODE(path.stat().st_mode) & 0o077]

    async with Cluster(1, data_dir=str(tmp_path / "data")) as cluster:
        await cluster[0].kv.put("k", "v")
        await cluster[0].eventual.counter("c").add(1)
        cluster[0]._consensus.started_member.group.take_snapshot()
        await cluster.advance(1.5)
        assert list(tmp_path.rglob("snapshot-*"))
        assert exposed() == []
        await cluster[0].stop()
        for pattern in ("*.sqlite", "*.json", "snapshot-*"):
            for path in tmp_path.rglob(pattern):
                path.chmod(0o644)
        await cluster.start(0)
        assert exposed() == []


@virtual
async def test_a_state_that_is_read_after_a_cancelled_start_is_dropped():
    answers = []
    thread = types.SimpleNamespace(run_snapshot_job=lambda read, done: answers.append(done))
    reading = asyncio.create_task(_read_state(thread, types.SimpleNamespace(size=1)))
    await asyncio.sleep(0)
    reading.cancel()
    [done] = answers
    done(object())
    await asyncio.wait([reading])
    assert reading.cancelled()
