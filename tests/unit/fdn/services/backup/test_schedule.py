"""A schedule of backups reports the loss of its node or its directory."""

import asyncio
import os
import shutil

import pytest

from fdn.services.backup import requests
from fdn.services.backup.backup_schedule import BackupSchedule
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.services.backup.test_restore import ask, problem_ids


def every_20_s(folder):
    return {"backup": {"dir": str(folder), "every_s": 20}}


@virtual
async def test_a_node_that_was_killed_in_a_backup_reports_the_failure_at_its_start(tmp_path, monkeypatch):
    hanging = []

    async def hang(schedule, *arguments):
        hanging.append(schedule)
        await asyncio.Future()

    async with Cluster(1, data_dir=str(tmp_path / "data"), parts=every_20_s(tmp_path / "backups")) as cluster:
        await cluster[0].kv.put("limit", "10")
        with monkeypatch.context() as patch:
            patch.setattr(BackupSchedule, "_write", hang)
            await until(lambda: hanging, "a backup begins", 30)
        cluster.kill("n1")
        node = await cluster.start("n1")
        await asyncio.sleep(5)
        assert "backup_failed" in await problem_ids(node)
        assert not (await ask(node, requests.ReadBackupStatus())).last.is_running
        await asyncio.sleep(25)
        assert "backup_failed" not in await problem_ids(node)


@virtual
async def test_a_url_as_the_directory_is_a_problem(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with Cluster(1, parts=every_20_s("s3://bucket/fdn")) as cluster:
        [problem] = await cluster[0].problems.ls()
        assert (problem.id, "is a URL" in problem.reason) == ("setting_unusable:backup.dir@n1", True)


@pytest.mark.parametrize("loss", ["folder", "mount", "files"])
@virtual
async def test_a_vanished_mount_is_a_problem_until_it_returns(tmp_path, monkeypatch, loss):
    folder, mounts = tmp_path / "nas", {"/", str(tmp_path / "nas")} if loss != "folder" else {"/"}
    monkeypatch.setattr(os.path, "ismount", lambda path: str(path) in mounts)
    async with Cluster(1, parts=every_20_s(folder)) as cluster:
        await cluster[0].kv.put("limit", "10")
        await asyncio.sleep(30)
        folder.rename(tmp_path / "away")
        if loss != "folder":
            folder.mkdir()
        if loss == "mount":
            mounts.remove(str(folder))
        await asyncio.sleep(60)
        # A script may move the files or their folder to another place.
        assert await problem_ids(cluster[0]) == ({"backup_dir_vanished:n1": "warning"} if loss == "mount" else {})
        assert len(list(folder.glob("*.fdn"))) == 3
        if loss == "mount":
            shutil.rmtree(folder)
            (tmp_path / "away").rename(folder)
            mounts.add(str(folder))
        await asyncio.sleep(30)
        assert await problem_ids(cluster[0]) == {}


@virtual
async def test_a_new_cluster_deletes_no_backup_of_a_lost_one(tmp_path):
    folder, files = tmp_path / "backups", []
    parts = {"backup": {"dir": str(folder), "every_s": 20, "keep": 1}}
    for name in ("lost", "new"):
        async with Cluster(1, data_dir=str(tmp_path / name), parts=parts, seed=len(files)) as cluster:
            await cluster[0].kv.put("limit", name)
            await asyncio.sleep(120)
        files.append({it: it.read_bytes() for it in folder.iterdir()})
    assert [len(it) for it in files] == [1, 2]
    assert files[0].items() < files[1].items()
