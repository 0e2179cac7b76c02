"""This version reads the identities of leaderships, and the marks of cancelled steps, that `ae4fae5b` has stored.

The kit judges outcomes, which a build without these bytes reaches too. So these tests pin what the bytes mean.
"""

import asyncio
import contextlib
import sqlite3
import subprocess
import time
from pathlib import Path

import pytest

import fdn
import fdn.testing
from fdn.consensus.raft.configuration import Configuration
from fdn.consensus.raft.lineage import UNKNOWN
from fdn.consensus.raft.log import Log
from fdn.consensus.raft.messages import Snapshot
from fdn.consensus.storage.sqlite import SqliteStorage
from fdn.services.log.checksums import decode_metadata
from fdn.services.workflows.history_check import read_export
from fdn.services.workflows.history_cursor import FlowCursor
from fdn.services.workflows.timer_replay import ReplayedTimers


@pytest.fixture
def stored(tmp_path):
    archive = Path(__file__).parent / "ae4fae5b/stored.tar.xz"
    subprocess.run(["tar", "-xf", archive, "stored/histories", "stored/stopped/n1"], cwd=tmp_path, check=True)
    return tmp_path / "stored"


def test_the_raft_log_and_its_snapshot_name_their_leaderships(stored):
    folder = stored / "stopped/n1/data/consensus"
    with contextlib.closing(SqliteStorage(folder, "n1-45e6a09379c79a8d", Snapshot(0, 0, Configuration()))) as storage:
        durable = storage.open().durable
    log = Log(durable.snapshot, durable.entries)
    assert log.entries(209, 209)[0].data.hex() == "000fba834ac7d5d0000001a2d648accd"
    assert [(it.term, it.index, it.nonce, it.began_ms) for it in log.lineage(log.last_index)] == [
        (1, 100, UNKNOWN, 0),  # the first three come from the snapshot's description
        (3, 164, 3425807373980188, 1798891371663),
        (4, 199, 4330314993968649, 1798891407271),
        (5, 209, 0x000FBA834AC7D5D0, 0x000001A2D648ACCD),
        (6, 211, 4126323011979437, 1798891417307),
    ]
    assert log.identity == 4126323011979444


def test_a_streams_row_names_its_leaderships(stored):
    with contextlib.closing(sqlite3.connect(stored / "stopped/n1/data/streams.db")) as database:
        row = decode_metadata(*database.execute("SELECT name, row FROM streams WHERE name = 'orders'").fetchone())
    assert [(it.uid, it.epoch, it.boot, it.sealed) for it in row.history.leaderships] == [
        ("", 0, 0, 0),
        ("66d47534d8e8e669", 1, 5921119704807905, 0),
        ("66d47534d8e8e669", 2, 6299946335174861, 2),
        ("66d47534d8e8e669", 3, 4989093075877775, 5),
    ]
    assert (row.history.written_ms, row.history.led_ms) == (1798891419882, 1798891406351)


@pytest.mark.parametrize(
    ("name", "step"),
    [("by_thread", "step:work:a63da9647d675ccc2b40:1"), ("by_anyio", "step:work:f0914ac83ea7bac874d4:1")],
)
def test_a_history_marks_its_cancelled_step(stored, name, step):
    packed = (stored / f"histories/{name}.history").read_bytes()
    assert f"cancelled {step}".encode() in packed
    history = read_export(packed)
    assert ReplayedTimers(FlowCursor(history.head, history.steps, "test"), lambda: None, bool).is_cancelled(step)


def test_a_replay_keeps_a_step_cancelled_after_a_threads_end(stored):
    app = fdn.App()

    async def work(what: str, seconds: float = 0) -> str:
        raise AssertionError("a replay runs no step")

    @app.workflow
    async def by_thread(flow: fdn.Flow) -> list[str]:
        buying = asyncio.create_task(flow.step(work, "thread buy", 60))
        await asyncio.to_thread(time.sleep, 0.05)
        buying.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            return [await buying]
        return [await flow.step(work, "thread fallback"), await flow.signal("go")]

    fdn.testing.replay(app, stored / "histories/by_thread.history")
