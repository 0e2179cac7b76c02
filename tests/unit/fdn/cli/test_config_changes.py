import io
import shlex

import pytest

import fdn
from fdn.cli.root import run
from tests.unit.fdn.services.config.shop import Shop


def test_an_operator_changes_edits_and_undoes(capsys, monkeypatch):
    with fdn.sync.Node(name="a", data_dir=":temp:", parts={"config": {"check_timeout_s": 60}}) as node:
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


@pytest.fixture(scope="module")
def node():
    with fdn.sync.Node(name="a", data_dir=":temp:", parts={"config": {"check_timeout_s": 60}}) as node:
        node.config(Shop)
        yield node


def typed(node, words):
    return run(["config", *words.split(), "-j", node.endpoint, "--timeout", "60s"])


def test_a_piped_secret_comes_back_exactly_and_bad_input_keeps_it(node, capsys, monkeypatch):
    for words, content, status in (
        ("shop.key=-", "a\tb\r\n".encode("utf-8-sig"), 0),
        ("shop.key=-", "c\r\n".encode("utf-16"), 2),
        ("shop.key=-", b"", 2),
        ("shop.key=-", b"\xff", 2),
        ("shop.banner=- shop.key=-", b"one", 2),
    ):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
        assert typed(node, f"set {words}") == status
        capsys.readouterr()
        assert typed(node, "get shop.key --reveal") == 0
        assert capsys.readouterr().out == "a\tb\n"


def test_a_refused_edit_is_printed_or_reopened(node, capsys, monkeypatch):
    good = "shop.key = 1234#5\nshop.banner = 1.10\nshop.timeout_s = 5s # slow\nshop.ports = [\n 1,\n 2\n] # two\n"
    saved, opened = [good + "shop.banner = b", good + "oops", good + "shop.batch = 99", good], []
    monkeypatch.setattr("click.edit", lambda text, **_: opened.append(text) or saved[len(opened) - 1])
    monkeypatch.setattr("sys.stdin", keyboard := io.StringIO("y\ny\n"))
    assert typed(node, "edit") == 2
    said = capsys.readouterr().err
    assert "line 8 repeats a path" in said
    assert 'your edit was: shop.key, shop.banner = "1.10"' in said
    keyboard.isatty = lambda: True
    assert typed(node, "edit") == 0
    assert opened[2:] == saved[1:3]
    now = node.config(Shop).now
    assert (now.key.reveal(), now.banner, now.timeout_s, now.ports) == ("1234#5", "1.10", 5, [1, 2])


def test_the_rollback_of_a_trial_shows_its_values_going_back(capsys, monkeypatch):
    changes = [{"path": "shop.batch", "before": 1, "after": 5}, {"path": "shop.open", "after": False}]
    row = {"number": 2, "state": "reverted", "changes": changes, "nodes": ["a"], "silent": [], "notes": []}
    monkeypatch.setattr("fdn.services.config.commands.write_commands.request", lambda *_: row)
    assert run(["config", "rollback"]) == 0
    assert "shop.batch 5 1 shop.open false -" in " ".join(capsys.readouterr().out.split())


def test_a_commit_message_serves_as_a_reason(node, capsys):
    why = "Subject\n\n" + "Body. " * 100
    assert run(["config", "set", "shop.batch=4", "--why", why, "-j", node.endpoint, "--timeout", "60s"]) == 0
    for words in ("history", "explain shop.batch"):
        assert typed(node, words) == 0
        assert "Subject Body." in capsys.readouterr().out
    assert len(node.config(Shop).set(batch=3, why=why).why) == 500


@pytest.mark.parametrize(
    "words",
    [
        "config set shop.mode=fast --node=",
        "config override shop.mode=fast --node ' '",
        "config drift '' --fix",
        "leave ''",
        "upgrade run --node '' -- true",
        "restore backup.fdn --only ''",
        "task cancel --name=",
        "service call work --match ''",
        "heal disable ''",
        "kv del '' --prefix",
    ],
)
def test_an_empty_selector_is_refused(words, capsys):
    assert run(shlex.split(words)) == 2
    assert " is empty" in capsys.readouterr().err


def test_the_api_refuses_an_empty_selector(node):
    for request in (
        lambda: node.config(Shop).set(mode="fast", node=""),
        lambda: node.config(Shop).override(mode="fast", node=""),
        lambda: node.tasks.cancel_all(""),
        lambda: node.tasks.retry_all(node=" "),
        lambda: node.call_all("work", match=""),
    ):
        with pytest.raises(fdn.BadRequest, match="is empty"):
            request()
    assert node.config(Shop).now.mode == "safe"


def test_an_edit_in_another_encoding_is_refused(node, capsys, monkeypatch):
    monkeypatch.setattr("click.edit", lambda *_, **__: b"caf\xe9".decode())
    assert typed(node, "edit") == 2
    assert "save it as UTF-8" in capsys.readouterr().err
