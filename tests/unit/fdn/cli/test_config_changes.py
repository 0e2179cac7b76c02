import fdn
from fdn.cli.root import run
from tests.unit.fdn.services.config.shop import Shop


def test_an_operator_changes_edits_and_undoes(capsys, monkeypatch):
    with fdn.sync.Node(name="a", parts={"config": {"check_timeout_s": 60}}) as node:
        config = node.config(Shop)
        for words, script, status, text in (
            ("set shop.batch=2 shop.key=hush shop.open=no", "", 0, "release 1 is in force on a"),
            ("set shop.timeout_s 250ms", "", 0, "0.25"),
            ("set shop.batch=2 hush", "", 2, "argument 2"),
            ("set shop.batch=3 --first 20%", "", 2, "two nodes"),
            ("set shop.batch=3 --first 20", "", 2, "below 1"),
            ("edit --base 1", "s/batch = 2/batch = 3/;/open/d", 0, "shop.batch 2 3 shop.open false - release 3"),
            ("edit --base 1", "s/s = 2.0/s = 9s/", fdn.Conflict.code, "has changed since release 1"),
            ("edit", "d", 0, "nothing has changed"),
            ("unset shop.batch", "", 0, "shop.batch 3 -"),
            ("rollback 3", "", 0, "shop.batch - 3"),
            ("override shop.batch=5", "", 0, "override is in force"),
            ("drop shop", "", 0, "shop.batch"),
            ("learn shop.mode", "", 2, "not a bounded number"),
        ):
            monkeypatch.setenv("VISUAL", f'sh -c \'edited=$(sed "{script}" "$0"); echo "$edited" > "$0"\'')
            assert run(["config", *words.split(), "-j", node.endpoint, "--timeout", "60s"]) == status
            printed = " ".join("".join(capsys.readouterr()).split())
            assert text in printed
            assert "hush" not in printed
        assert (config.now.batch, config.now.timeout_s, config.now.key.reveal()) == (3, 0.25, "hush")
