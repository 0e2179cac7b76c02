import ast
import asyncio
from pathlib import Path

import msgspec
import pytest

import fdn
from fdn.keys.request_permissions import acts_of, is_audited
from fdn.parts import PARTS, Requests, typed_request
from fdn.services.config.requests import SetConfig
from fdn.services.streams.requests import CreateStream, ListStreams
from fdn.sync.blocking import at_once
from fdn.system_requests.reason_codes import reason_of
from fdn.testing import Cluster, virtual

TYPED = [part.requests for part in PARTS if isinstance(part.requests, Requests)]


def test_a_request_keeps_its_shape_on_the_wire_and_omits_defaults():
    for request, payload in [
        (ListStreams(), {}),
        (SetConfig({"a.b": 1}, why="slow"), {"values": {"a.b": 1}, "why": "slow"}),
        (CreateStream("orders", {"keep": "1d"}), {"name": "orders", "keep": "1d"}),
    ]:
        assert request.to_payload() == payload
        assert type(request).from_payload(payload) == request


def test_a_validation_error_names_its_request():
    with pytest.raises(fdn.BadRequest, match=r"fdn\.stream\.ls cannot be sent"):
        ListStreams(object()).to_payload()
    with pytest.raises(fdn.BadRequest, match="takes a map of after, limit"):
        ListStreams.from_payload({"after": 5})
    with pytest.raises(fdn.Error, match=r"the answer to fdn\.stream\.ls cannot be read"):
        ListStreams().read_reply([{"name": "orders"}])


@virtual
async def test_an_unknown_field_is_refused_from_a_client_and_ignored_from_a_member():
    async with Cluster(2) as cluster:
        client = cluster.client()
        for name, payload in [
            ("fdn.stream.ls", {"later": 5}),
            ("fdn.task.submit", {"name": "mail", "tasks": [{}], "later": 5}),
            ("fdn.task.submit", {"name": "mail", "tasks": [{}, {"later": 5}]}),
        ]:
            with pytest.raises(fdn.BadRequest, match="unknown field `later`"):
                await client.call(name, payload, channel="coordination")
            await cluster[0].ask(cluster[1].id, name, payload, timeout=60)
        assert await client.call("fdn.stream.ls", {"timeout_s": 2.0}, channel="coordination") == []  # as commands do


def test_the_class_of_a_request_gives_its_permission():
    assert [*acts_of("fdn.config.reveal", {"path": "shop.key"})] == [("admin", "secrets.shop.key")]
    assert [*acts_of("fdn.stream.pull", {"pattern": "a.>"})] == [("subscribe", "a.>")]
    assert [*acts_of("fdn.stream.unknown", {})] == [("admin", "stream.unknown")]
    assert (is_audited("fdn.stream.delete"), is_audited("fdn.stream.info")) == (True, False)


def test_each_request_has_its_prefix_a_name_of_its_own_and_a_type_that_can_be_read():
    for requests in TYPED:
        for name, kind in requests.kinds.items():
            assert typed_request(name)[1] is kind
            msgspec.inspect.type_info(kind)


@pytest.mark.long
@virtual
async def test_a_node_replies_to_every_declared_request():
    async with Cluster(1) as cluster:
        node = cluster[0]
        await node.streams.create("orders", "orders.>")
        fields = {"stream": "orders", "pattern": "orders.>", "group": "g", "id": 1, "consumer": "c", "name": "none"}
        fields |= {"number": 1, "count": 0, "holding": [], "outcomes": [], "serial": 0, "after": "", "op": "state"}
        fields |= {"match": "*", "keys": [], "trace_id": "abcd", "key": "k"}
        fields |= {"ids": [], "tasks": [], "signal": "s", "signal_id": "1", "index": 0, "data": b"x", "act": "stop"}
        fields |= {"file": {"id": "a" * 16, "size": 1, "digest": b""}, "tree": {"name": "t"}}
        fields |= {"module": "m", "digest": "d", "words": [], "modules": []}
        fields |= {"is_paused": False, "schedule": {"id": "s"}, "update": "u", "update_id": "1", "query": "q"}
        of_prefix = {"task": {"id": "1"}, "child": {"after": 0, "count": 1, "child": "c"}, "foresight": {"match": []}}
        of_prefix["backup"] = {"id": "1", "offset": 0, "error": "", "file": "", "manifest": {"id": "1"}, "only": ["x"]}
        of_prefix["actors"] = {"path": [node.id], "passed": "fdn.actors.held", "payload": {}, "timeout_s": 1}
        of_prefix["gateway"] = {"run": "r", "kind": "lease", "requester": "token", "body": b"{}"}
        for name, kind in (each for requests in TYPED for each in requests.kinds.items()):
            given = fields | of_prefix.get(name.split(".")[1], {})
            payload = {key: given[key] for key in kind.__struct_fields__ if key in given}
            try:
                await node.ask(node.name, name, payload, timeout=60)
            except fdn.Error as error:
                refusal = (type(error), error.message)
            else:
                continue
            assert refusal[0] in (fdn.NotFound, fdn.BadRequest, fdn.ConfigError, fdn.Conflict), (name, refusal)
            assert not any(text in refusal[1] for text in ("not answer", "cannot be read")), (name, refusal)


def test_a_handle_that_waits_for_a_loop_fails_loudly_in_a_blocking_api_variant():
    class Suspends:
        def __await__(self):
            yield

    with pytest.raises(RuntimeError, match="may await only its port"):
        at_once(Suspends())


def test_each_released_request_keeps_its_bytes_and_its_retry_policy():
    for line in Path(__file__).with_name("released_requests.txt").read_text().splitlines()[1:]:
        name, repetition, text = line.split(" ", 2)
        kind, payload = typed_request(name)[1], ast.literal_eval(text)
        assert msgspec.msgpack.encode(kind.from_client(payload).to_payload()) == msgspec.msgpack.encode(payload), name
        assert repetition == kind.RETRY_SAFETY, name


@pytest.mark.parametrize(
    ("name", "reason", "field"),
    [("fdn.stream.ls", "unknown_field", "later"), ("fdn.nothing.ls", "unknown_request", "")],
)
@virtual
async def test_an_error_has_its_reason_as_a_code(name, reason, field):
    async with Cluster(1) as cluster:
        with pytest.raises(fdn.Error) as raised:
            await cluster.client().call(name, {"later": 5}, channel="coordination")
    assert (reason_of(raised.value), raised.value.facts.get("field", "")) == (reason, field)


def test_a_validation_error_of_a_users_value_has_no_reason():
    assert not reason_of(fdn.BadRequest("payload does not fit: Object contains unknown field `order`"))


@virtual
async def test_a_client_repeats_a_lost_read_on_the_next_node_but_no_lost_deletion():
    async with Cluster(3) as cluster, cluster.client() as client:
        await client.streams.create("orders", "orders.>")
        name = client.node["name"]
        cluster.pause(name)
        read = asyncio.create_task(client.streams.info("orders"))
        deletion = asyncio.create_task(client.streams.delete("orders"))
        await asyncio.sleep(0.1)
        cluster.kill(name)
        with pytest.raises(fdn.Unreachable) as raised:
            await deletion
        assert not raised.value.retryable
        assert (await read).name == "orders"
