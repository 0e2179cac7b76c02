"""Secrets at rest: on the disks and in the backups of clusters with keys, in virtual time."""

import asyncio
import contextlib
import re
import shutil

import msgspec
import pytest

import fdn
from fdn.cli.root import run
from fdn.keys.key_files import KeyFolder, read_key
from fdn.keys.sealed_secrets import seal
from fdn.services.config.encryption import SecretCipher
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.services.backup.test_restore import backed_up, problem_ids, restored
from tests.unit.fdn.services.config.shop import Shop, app

SECRET = "hush, it is a secret"
PLAIN = seal(SECRET)["$secret"].encode()


def issued(folder, *, storage_keys=None):
    assert run(["keys", "init", "--dir", str(folder)]) == 0
    if storage_keys:
        shutil.copy(storage_keys, folder)
    for words in ("keys issue n1", "keys issue n2", "keys issue root --client", "acl set allow root all >"):
        assert run([*words.split(), "--dir", str(folder)]) == 0
    return folder


@pytest.fixture
def keys(tmp_path):
    return issued(tmp_path / "keys")


def without_storage_key(path):
    path.write_text(re.sub(r"# storage-key .*\n", "", path.read_text()))


@contextlib.asynccontextmanager
async def running(keys, names=("n1",)):
    async with Cluster(app=app, expect=len(names)) as cluster:
        for name in names:
            await cluster.start(name, key_file=str(keys / f"{name}.key"), data_dir=str(keys.parent / "data" / name))
        await cluster[0].kv.put("begun", "", timeout=60)
        yield cluster


def files_with(text, keys, pattern="*"):
    return {it.name for it in (keys.parent / "data").rglob(pattern) if it.is_file() and text in it.read_bytes()}


async def key_numbers(node):
    rows = (
        await node._parts.get("config").kernel.consensus.request_store(
            "fdn.kv.get", {"key": "fdn.config/", "prefix": True}
        )
    )["rows"]
    return {it for row in rows for it in re.findall(rb'"\$secret":"(?:aes1:(\d+))?', row["value"])}


@virtual
async def test_no_disk_holds_a_secret_even_that_of_a_node_without_the_storage_key(keys):
    without_storage_key(keys / "n2.key")
    assert not read_key(keys / "root.key").storage_keys
    async with running(keys, ("n1", "n2")) as cluster:
        one, two = (node.config(Shop) for node in cluster.nodes)
        await two.set(key=SECRET)
        await one.set(key="another")
        await two.rollback()
        await one.override(key=SECRET)
        assert one.now.key.reveal() == two.now.key.reveal() == SECRET
        client = cluster.client(key_file=str(keys / "root.key"))
        assert await client.config(Shop).reveal("key") == SECRET
        with pytest.raises(fdn.Denied, match="only a member"):
            await client.call("fdn.config.member", {"op": "keys"}, channel="coordination")
    assert files_with(PLAIN, keys) == set()
    assert len(files_with(b"aes1:", keys)) > 1
    async with Cluster(app=app) as cluster:  # alone, and without a majority
        node = await cluster.start("n2", key_file=str(keys / "n2.key"), data_dir=str(keys.parent / "data" / "n2"))
        assert node.config(Shop).now.key.reveal() == SECRET
    assert files_with(PLAIN, keys) == set()


@virtual
async def test_plain_secrets_are_encrypted_at_the_next_start_and_again_after_a_rotation(keys, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(SecretCipher, "store_key", None)
        async with running(keys) as cluster:
            await cluster[0].config(Shop).set(key=SECRET)
            await cluster[0].config(Shop).set(key="another")
        assert files_with(b"aes1:", keys) == set()
        assert "config.json" in files_with(PLAIN, keys)
    for number, rotation in ((b"1", ["rotate", "n1"]), (b"2", ["rotate-storage"])):
        assert run(["keys", *rotation, "--dir", str(keys)]) == 0
        async with running(keys) as cluster:
            await asyncio.sleep(10)
            assert await key_numbers(cluster[0]) == {number}
            await cluster[0].config(Shop).rollback(1)
            assert cluster[0].config(Shop).now.key.reveal() == SECRET
        assert files_with(b"aes1:" + number, keys, "config.json")
        assert files_with(PLAIN, keys, "config.json") == set()


@virtual
async def test_a_restore_needs_the_storage_key_or_new_secrets(keys, tmp_path):
    async with running(keys) as cluster:
        await cluster[0].config(Shop).set(key=SECRET, batch=3)
        blocks = await backed_up(cluster[0])
    assert PLAIN not in b"".join(blocks)
    async with running(issued(tmp_path / "same" / "keys", storage_keys=keys / "storage-keys")) as cluster:
        config = cluster[0].config(Shop)
        await restored(cluster[0], blocks, only=["config"])
        await until(lambda: config.now.key.reveal() == SECRET, "the secret is restored")
    async with running(issued(tmp_path / "other" / "keys")) as cluster:
        config = cluster[0].config(Shop)
        await restored(cluster[0], blocks, only=["config"])
        await asyncio.sleep(10)
        assert "config_misfit:shop@n1" in await problem_ids(cluster[0])
        await config.set(key="new")
        assert (config.now.key.reveal(), config.now.batch) == ("new", 3)


def test_only_whole_seals_change_and_an_altered_one_stays_encrypted(keys):
    cipher = SecretCipher(read_key(keys / "n1.key"))
    others = msgspec.json.encode([{"$secret": "no base64"}, {"$secret": "QR=="}, '{"$secret":"MQ=="}'])
    assert cipher.for_store(others) == others
    data = msgspec.json.encode([seal("x" * size) for size in range(4)])
    stored = cipher.for_store(data)
    assert (stored.count(b"aes1:"), cipher.decrypted(stored), cipher.for_store(stored)) == (4, data, stored)
    altered = stored[:30] + stored[30:50][::-1] + stored[50:]
    assert cipher.decrypted(altered).count(b"aes1:") == 1


def test_a_folder_without_a_storage_key_gets_its_first_by_rotation(keys):
    (keys / "storage-keys").unlink()
    for name in ("n1", "n2"):
        without_storage_key(keys / f"{name}.key")
    assert [it.name for it in KeyFolder(keys).rotate_storage_key()] == ["n1.key", "n2.key"]
    assert [key.number for key in read_key(keys / "n2.key").storage_keys] == [1]
    assert (keys / "storage-keys").stat().st_mode & 0o777 == 0o600
