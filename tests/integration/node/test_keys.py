"""A cluster with keys on real sockets: who gets in, who does not, and that both sides are told why."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import msgpack
import pytest
import zmq.asyncio

import fdn
from fdn.errors import ConfigError, Denied, Unreachable
from fdn.keys import authorized_replication
from fdn.keys.audit import check, entries
from fdn.keys.authorized import AuthorizedKey, utc
from fdn.keys.key_files import AUTHORIZED, read_authorized, read_key
from fdn.runtime.links.binding import bind_all
from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Kind
from fdn.transports.zmq.keypair import new_keypair
from tests.integration.node.keyed import HARD_TIMEOUT_S, Keys, alive, bare, hello, until, watched


@pytest.fixture
def keys(tmp_path: Path) -> Keys:
    return Keys(tmp_path / "keys")


def test_a_cluster_with_keys_works_as_one_without(keys: Keys) -> None:
    async def scenario() -> None:
        async with watched(keys.of("n1")) as one, watched(keys.of("n2"), one.node.endpoint) as two:
            assert (one.node.name, two.node.name) == ("n1", "n2")
            await until(lambda: alive(one.node) == alive(two.node) == {"n1", "n2"}, "they see each other")
            assert await two.node.call("math", [2, 3]) == 5
            await two.node.kv.put("color", "red")
            for name in ("shop", "n3"):
                async with fdn.Client(two.node.endpoint, key_file=keys.of(name)) as client:
                    assert client.id.startswith(f"{name}-")
                    assert await client.call("math", [2, 3]) == 5
            assert await asyncio.to_thread(_blocking, one.node.endpoint, keys.of("shop")) == 5

    asyncio.run(scenario())


def _blocking(endpoint: str, key_file: str) -> Any:
    with fdn.sync.Client(endpoint, key_file=key_file) as client:
        return client.call("math", [2, 3])


def test_strangers_are_refused_on_every_channel(keys: Keys, caplog: pytest.LogCaptureFixture) -> None:
    public, secret = new_keypair()

    async def scenario() -> None:
        async with watched(keys.of("n1")) as one:
            server = read_key(keys.of("n1")).entry.key
            sockets = []
            for channel in Channel:
                for pair in (None, (server, public, secret), (public, public, secret)):  # the last: a wrong server key
                    sockets.append(bare(one.node.endpoints[channel.value], pair))
                    await sockets[-1].send(hello("n2-1", "node"))
            await one.told("it has no key")
            await one.told(f"key {public.hex()[:16]}... is not authorised")
            await one.told("it dialled with a key that is not ours")
            stats = await one.node.stats()
            assert (stats.control.sessions.admitted, stats.control.sessions.refused) == (0, 0)  # not a word was read
            for socket in sockets:
                assert not await socket.poll(0)
                socket.close()

    asyncio.run(scenario())
    assert "refused a connection from 127.0.0.1: key" in caplog.text
    audit = Path(keys.of("n1") + ".log")
    assert {entry["what"] for entry in entries(audit)} == {"connection refused"}
    assert check(audit)[1] == 0


def test_refused_clients_get_the_reason(keys: Keys, tmp_path: Path) -> None:
    stranger = Keys(tmp_path / "others").of("shop")
    shutil.copy(keys.path / AUTHORIZED, tmp_path / "others")

    async def scenario() -> None:
        async with watched(keys.of("n1")) as one:
            for key_file, kind, why in (
                ("", Unreachable, "does it want a key"),
                (stranger, Denied, "fdn keys ls"),
                (Keys(tmp_path / "elsewhere").of("shop"), Unreachable, "is `authorized`, beside our key, that of"),
            ):
                with pytest.raises(kind) as caught:
                    await fdn.Client(one.node.endpoint, key_file=key_file).connect()
                assert why in caught.value.hint

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("key", "node", "role", "why"),
    [
        ("n2", "n3-1", "node", "its key is that of 'n2': it may not speak for 'n3-1'"),
        ("n2", "n1-1", "client", "may not speak for"),
        ("shop", "shop-1", "node", "'shop' cannot be a member"),
        ("shop", "n2-1", "node", "may not speak for"),
    ],
)
def test_a_peer_cannot_impersonate_another(keys: Keys, key: str, node: str, role: str, why: str) -> None:
    async def scenario() -> None:
        async with watched(keys.of("n1")) as one:
            own = read_key(keys.of(key))
            socket = bare(one.node.endpoint, (read_key(keys.of("n1")).entry.key, own.entry.key, own.secret))
            await socket.send(hello(node, role))
            async with asyncio.timeout(HARD_TIMEOUT_S):
                ((kind, *_, body),) = msgpack.unpackb((await socket.recv())[1:])
            assert (kind, body["code"]) == (Kind.REFUSED, "denied")
            assert why in body["reason"]
            await one.told(why)
            socket.close()

    asyncio.run(scenario())
    (entry,) = entries(Path(keys.of("n1") + ".log"))
    assert (entry["what"], entry["who"]) == ("peer denied", node)
    assert why in entry["why"]


def test_a_peer_cannot_take_the_name_of_another(keys: Keys) -> None:
    """Who has the name of one that is away would get what is for it, and keep it from coming back."""

    async def scenario() -> None:
        async with watched(keys.of("n1")) as one:
            own = read_key(keys.of("n2"))
            socket = bare(one.node.endpoint, (read_key(keys.of("n1")).entry.key, own.entry.key, own.secret))
            await socket.send(hello("n2-1", "node", name="n3"))
            async with asyncio.timeout(HARD_TIMEOUT_S):
                ((kind, *_, body),) = msgpack.unpackb((await socket.recv())[1:])
            assert (kind, body["code"]) == (Kind.REFUSED, "denied")
            assert "its key is that of 'n2': it may not be called 'n3'" in body["reason"]
            socket.close()

    asyncio.run(scenario())


def test_a_revoked_client_is_not_heard_any_more(keys: Keys) -> None:
    async def scenario() -> None:
        async with watched(keys.of("n1")) as one:
            own = read_key(keys.of("shop"))
            socket = bare(one.node.endpoint, (read_key(keys.of("n1")).entry.key, own.entry.key, own.secret))

            async def say(frame: bytes) -> list[Any]:
                await socket.send(frame)
                async with asyncio.timeout(HARD_TIMEOUT_S):
                    (envelope,) = msgpack.unpackb((await socket.recv())[1:])
                return list(envelope)

            ping = b"\1" + msgpack.packb([[Kind.CALL, "fdn.node.ping", 1, 5000, None, None]])
            assert (await say(hello("shop-1", "client")))[0] == Kind.WELCOME
            assert (await say(ping))[0] == Kind.REPLY
            keys.revoke("shop")
            async with asyncio.timeout(HARD_TIMEOUT_S):
                ((kind, *_, body),) = msgpack.unpackb((await socket.recv())[1:])  # unasked
            assert (kind, body["reason"]) == (Kind.BYE, "no authorised key is that of 'shop-1'")
            # libzmq keeps the connection: nothing on it is believed, and no new HELLO helps.
            await socket.send(ping)
            refused = await say(hello("shop-1", "client"))
            assert (refused[0], refused[-1]["code"]) == (Kind.REFUSED, "denied")
            socket.close()

    asyncio.run(scenario())


def test_an_authorisation_ends_by_itself(keys: Keys) -> None:
    now = 1000.0
    public, secret = new_keypair()
    guest = str(keys.issue(AuthorizedKey("client", "guest", public, utc(now + 60)), secret))

    async def scenario() -> None:
        nonlocal now
        async with fdn.Node(key_file=keys.of("n1"), wall=lambda: now) as node:
            client = fdn.Client(node.endpoint, key_file=guest, reconnect=False, timeout=HARD_TIMEOUT_S)
            await client.connect()
            await client.call("fdn.node.ping", channel="coordination")
            now += 60
            async with asyncio.timeout(HARD_TIMEOUT_S):
                # Cut off, or, if the call begins a new connection, refused. The node looks twice a second.
                with pytest.raises((Unreachable, Denied)):  # noqa: PT012
                    while True:
                        await client.call("fdn.node.ping", channel="coordination")
            await client.close()
            with pytest.raises(Denied, match="does not let our key in"):
                await fdn.Client(node.endpoint, key_file=guest, timeout=HARD_TIMEOUT_S).connect()

    asyncio.run(scenario())


def test_a_revoked_node_is_cut_off_and_let_in_with_a_new_key(keys: Keys) -> None:
    async def scenario() -> None:
        async with watched(keys.of("n1")) as one:
            async with watched(keys.of("n2"), one.node.endpoint) as two:
                await until(lambda: alive(one.node) == {"n1", "n2"}, "they see each other")
                assert await one.node.call(f"math@{two.node.id}", [2, 3]) == 5
                keys.revoke("n2")
                await until(lambda: alive(one.node) == {"n1"}, "n2 is dead to n1")
                await one.told("is not authorised")
                await two.told("it does not let our key in", inbound=False)
            keys.make("n2")
            async with watched(keys.of("n2"), one.node.endpoint):
                await until(lambda: alive(one.node) == {"n1", "n2"}, "n2 is back")

    asyncio.run(scenario())


def test_the_cluster_agrees_on_who_is_authorised(keys: Keys, tmp_path: Path) -> None:
    """Each node has a folder of its own, as on machines of their own; one command to one of them is enough."""
    own = {}
    for name in ("n1", "n2", "n3"):
        own[name] = tmp_path / name
        own[name].mkdir(mode=0o700)
        for file in (AUTHORIZED, f"{name}.key"):
            shutil.copy2(keys.path / file, own[name])

    async def scenario() -> None:
        async with (
            watched(str(own["n1"] / "n1.key")) as one,
            watched(str(own["n2"] / "n2.key"), one.node.endpoint) as two,
            watched(str(own["n3"] / "n3.key"), one.node.endpoint) as three,
        ):
            await until(lambda: alive(two.node) == {"n1", "n2", "n3"}, "all are there")
            async with fdn.Client(two.node.endpoint, key_file=keys.of("shop")) as shop:
                put = {"then": [{"op": "put", "key": "fdn/authorized", "value": "x"}]}
                for request, payload in (("fdn.keys.put", ""), ("fdn.kv.txn", put)):
                    with pytest.raises(Denied, match="only nodes change the authorised keys"):
                        await shop.call(request, payload, channel="coordination")
                wide = {"then": [{"op": "delete", "key": "", "prefix": True}]}
                with pytest.raises(Denied, match="prefix reaches into fdn/"):
                    await shop.call("fdn.kv.txn", wide, channel="coordination")
            keys.revoke("shop")
            async with fdn.Client(two.node.endpoint, key_file=keys.of("n1")) as admin:
                assert await admin.call("fdn.keys.put", str(keys.authorized()), channel="coordination") == 1
            await until(lambda: {read_authorized(each).revision for each in own.values()} == {1}, "all have it")
            for node in (one.node, two.node, three.node):
                with pytest.raises(Denied):
                    await fdn.Client(node.endpoint, key_file=keys.of("shop")).connect()

    asyncio.run(scenario())
    said = [(entry["what"], entry["who"].partition("-")[0]) for entry in entries(own["n2"] / "n2.key.log")]
    requests = [each for each in said if each[0] != "connection refused"]
    assert requests[:3] == [("request denied", "shop"), ("request denied", "shop"), ("authorised set changed", "n1")]


def test_a_slow_start_sends_no_early_request_to_consensus(
    keys: Keys, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def bind_late(*arguments: Any) -> Any:
        await asyncio.sleep(0.3)
        return await bind_all(*arguments)

    async def scenario() -> None:
        settings: dict[str, Any] = {"key_file": keys.of("n1"), "data_dir": str(tmp_path / "n1")}
        async with fdn.Node(**settings) as node:
            await node.kv.put("color", "red")
        monkeypatch.setattr(authorized_replication, "_POLL_S", 0.01)
        monkeypatch.setattr("fdn.node.bind_all", bind_late)
        async with fdn.Node(**settings) as node:
            found = await node.kv.get("color")
            assert found is not None
            assert found.value == b"red"

    asyncio.run(scenario())


def test_keys_change_without_a_pause(keys: Keys) -> None:
    async def scenario() -> None:
        async with watched(keys.of("n1")) as one:
            former = read_key(keys.of("n2")).entry
            async with watched(keys.of("n2"), one.node.endpoint):
                await until(lambda: alive(one.node) == {"n1", "n2"}, "with the old key")
                public, secret = new_keypair()
                keys.issue(former._replace(key=public), secret, is_rotation=True)
            async with watched(keys.of("n2"), one.node.endpoint) as two:
                await until(lambda: alive(one.node) == alive(two.node) == {"n1", "n2"}, "with the new one")
                keys.revoke(former.key.hex())
                assert await two.node.call(f"math@{one.node.id}", [2, 3]) == 5

    asyncio.run(scenario())


def test_a_node_without_a_good_key_does_not_start(keys: Keys, tmp_path: Path) -> None:
    async def scenario() -> None:
        with pytest.raises(ConfigError, match="is the key of 'n1', and this node is 'n7'"):
            await fdn.Node(name="n7", key_file=keys.of("n1")).start()
        with pytest.raises(ConfigError, match="not the key of an authorised node"):
            await fdn.Node(key_file=keys.of("shop")).start()
        # It lets the others in, and they do not know it.
        others = Keys(tmp_path / "others")
        theirs = [read_key(keys.of("n1")).entry, others.authorized().entries_of("n2")[0]]
        (others.path / AUTHORIZED).write_text("".join(f"{entry}\n" for entry in theirs))
        async with watched(keys.of("n1")) as one:
            with pytest.raises(Denied, match="it does not let our key in") as caught:
                await fdn.Node(key_file=others.of("n2"), join=[one.node.endpoint]).start()
            assert "fdn keys ls" in caught.value.hint

    asyncio.run(scenario())


def test_a_routing_id_is_worth_nothing_over_another_connection(keys: Keys) -> None:
    """A peer may choose its own, and so that of one who has just gone without a word."""
    keys.make("thief", "client")

    async def scenario() -> None:
        async with watched(keys.of("n1")) as one:
            server = read_key(keys.of("n1")).entry.key

            def dial(name: str) -> "zmq.asyncio.Socket":
                own = read_key(keys.of(name))
                return bare(one.node.endpoint, (server, own.entry.key, own.secret), b"the same")

            ping = b"\1" + msgpack.packb([[Kind.CALL, "fdn.node.ping", 1, 5000, None, None]])
            async with asyncio.timeout(HARD_TIMEOUT_S):
                shop = dial("shop")
                await shop.send(hello("shop-1", "client"))
                assert msgpack.unpackb((await shop.recv())[1:])[0][0] == Kind.WELCOME
                shop.close()
                while True:  # until the node has noticed that the other is gone
                    thief = dial("thief")
                    await thief.send(ping)
                    await thief.send(hello("shop-1", "client"))
                    if await thief.poll(1000):
                        break
                    thief.close()
                ((kind, *_, body),) = msgpack.unpackb((await thief.recv())[1:])  # the ping has no answer
                assert (kind, body["code"]) == (Kind.REFUSED, "denied")
                thief.close()

    asyncio.run(scenario())


def test_a_client_says_that_every_node_key_has_expired(keys: Keys) -> None:
    file = keys.path / AUTHORIZED
    lines = file.read_text().splitlines()
    file.write_text("".join(f"{it} until {utc(0)}\n" if it.startswith("node") else f"{it}\n" for it in lines))
    with pytest.raises(Unreachable, match="no unexpired key of a node"):
        fdn.sync.Client("tcp://127.0.0.1:1", key_file=keys.of("shop")).connect()
