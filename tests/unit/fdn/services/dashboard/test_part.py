import asyncio

import aiohttp

import fdn
from fdn.keys.audit import entries
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import KeyFolder
from fdn.transports.zmq.keypair import new_keypair
from tests.unit.fdn.services.traces.shop import ask


def test_a_node_serves_the_page_and_records_a_change_without_its_value(tmp_path):
    folder, (public, secret) = KeyFolder(tmp_path / "keys"), new_keypair()
    folder.init()
    (tmp_path / "tokens").touch(0o600)
    (tmp_path / "tokens").write_text(f"operator olga {'o' * 20}")
    node = fdn.Node(
        data_dir=":temp:",
        key_file=str(folder.issue(AuthorizedKey("node", "n1", public), secret)),
        calls=fdn.settings.CallSettings(timeout_s=60),
        audit_file=str(tmp_path / "audit"),
        parts={"dashboard": {"listen": "127.0.0.1:0", "tokens_file": str(tmp_path / "tokens")}},
    )

    async def main():
        async with node, aiohttp.ClientSession(headers={"Authorization": f"Bearer {'o' * 20}"}) as session:
            await node.kv.put("first", b"", timeout=60)
            url = node._parts.get("dashboard").server.url
            async with session.post(
                f"{url}api/action/kv.put", json={"key": "a", "modified": 0, "value": "hunter2"}
            ) as response:
                assert response.status == 200, await response.text()
            assert await node.kv.get("a") is not None
            return (await ask(node, "journal.read", kinds=["operator"], timeout_s=60))["entries"]

    (change,) = asyncio.run(main())
    (entry,) = [each for each in entries(tmp_path / "audit") if each["what"].startswith("dashboard")]
    assert (entry["who"], change["actor"], entry["why"]) == ("olga@127.0.0.1", "olga@127.0.0.1", "kv.put key='a'")
