import pytest

import fdn
from fdn.cli.root import run
from fdn.keys.audit import entries
from fdn.keys.sealed_secrets import seal
from tests.unit.fdn.services.config.shop import Shop, started


def test_a_secret_is_masked_everywhere_and_readable_by_rule(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    rules = ("ops admin config.>", "ops admin journal.>", "ops read >", "ops write >", "app admin secrets.shop.key")
    rules += ("root admin >",)
    keys = ("init", "issue root --client", "issue n1", "issue ops --client", "issue app --client")
    for line in (*(f"keys {it}" for it in keys), *(f"acl set allow {it}" for it in rules)):
        assert run(line.split()) == 0
    n1, ops, app, root = (str(next(tmp_path.rglob(f"{name}.key"))) for name in ("n1", "ops", "app", "root"))
    with (
        fdn.sync.Node(
            key_file=n1,
            data_dir=":temp:",
            audit_file=str(tmp_path / "audit"),
            parts={"config": {"check_timeout_s": 60}},
        ) as node,
        fdn.sync.Client(node.endpoint, key_file=ops, timeout=60) as client,
        fdn.sync.Client(node.endpoint, key_file=app, timeout=60) as reader,
    ):
        live, config = node.config(Shop), client.config(Shop)

        def send(request, payload=()):
            return client.call(request, dict(payload, timeout_s=60), channel="coordination")

        shown = [config.set(key="hush"), config.override(key="hush"), config.get(), next(config.watch())]
        shown += [send(f"fdn.config.{verb}") for verb in ("get", "status", "history", "diff")]
        shown += [send("fdn.kv.get", {"prefix": True}), send("fdn.kv.watch", {"since": 1}), send("fdn.journal.read")]
        shown += [send("fdn.kv.txn", {"then": [{"op": "get", "key": "fdn.config/head"}]}), caplog.text]
        for text in map(str, shown):
            assert ("***" in text, "hush" in text, seal("hush")["$secret"] in text) == (True, False, False)
        assert shown[0].author == "ops"
        assert vars(live)["now"] is node._node.config(Shop).now  # a read is a plain attribute
        assert live.now.key.reveal() == reader.config(Shop).reveal("key") == "hush"
        for denied in (
            lambda: config.reveal("key"),
            lambda: config.get().key.reveal(),
            lambda: send("fdn.config.member", {"op": "state"}),
            lambda: client.kv.put("fdn.config/head", "{}"),
            lambda: reader.config(Shop).set(batch=2),
        ):
            with pytest.raises(fdn.Denied):
                denied()
        with fdn.sync.Client(node.endpoint, key_file=root, timeout=60) as admin:
            admin.call("fdn.config.member", {"op": "state"}, channel="coordination")
    allowed = [it["why"].partition(":")[0] for it in entries(tmp_path / "audit") if it["what"] == "request allowed"]
    assert allowed == [f"fdn.config.{verb}" for verb in ("set", "override", "reveal", "member")]


@fdn.testing.virtual
async def test_a_node_checks_its_own_release_even_if_its_reply_is_late(monkeypatch):
    async def late(*request):
        raise fdn.DeadlineExceeded("late")

    async with started(1) as (cluster, (config,)):
        monkeypatch.setattr(cluster[0]._control.requests, "request_encoded", late)
        await config.set(batch=2)
        assert (await config.explain("batch"))["value"] == 2
