import pytest

import fdn
from fdn.cli.root import run
from tests.unit.fdn.services.config.shop import Shop


@pytest.fixture(scope="module")
def node():
    with fdn.sync.Node(name="a", data_dir=":temp:", parts={"config": {"check_timeout_s": 60}}) as node:
        node.config(Shop)
        node.ask("a", "fdn.config.set", {"values": {"shop.batch": 2}, "why": "sale", "timeout_s": 60}, timeout=60)
        node.config(Shop).override(key="hush")
        yield node


@pytest.mark.parametrize(
    ("words", "status", "text"),
    [
        ("get", 0, "shop.batch 2 cluster release 1 a sale"),
        ("get shop.key", 0, "***"),
        ("get shop.key --reveal", 0, "hush"),
        ("get calls.timeout_s", 0, "5.0"),
        ("get shop.bach", 4, "did you mean shop.batch"),
        ("get --node b", 4, "node b"),
        ("explain shop.batch", 0, "sale default 1 Shop"),
        ("explain name --node a", 0, 'node "a" argument'),
        ("history", 0, "shop.batch: (unset) -> 2"),
        ("history shop.bach", 0, "did you mean shop.batch"),
        ("drift shp", 0, "no node that answered declares shp"),
        ("diff 1 0", 0, "shop.batch 2 -"),
        ("diff 7", 4, "no release 7"),
        ("status", 0, "fdn config keep shop.key"),
        ("drift --fix --unread 0", 0, "no drift unread: shop.banner"),
        ("watch shop.batch --count 1", 0, "shop.batch = 2 (cluster"),
        ("suggest", 2, "name a PATH"),
    ],
)
def test_output(node, capsys, words, status, text):
    assert run(["config", *words.split(), "-j", node.endpoint, "--timeout", "60s"]) == status
    assert text in " ".join("".join(capsys.readouterr()).split())
