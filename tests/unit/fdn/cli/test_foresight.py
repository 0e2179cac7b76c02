import fdn.sync
from fdn.cli.root import run


def test_a_misspelt_word_does_not_read_as_success(capsys):
    with fdn.sync.Node(name="web1", bind="tcp://127.0.0.1:0") as node:

        def notes(line):
            assert run([*line.split(), "--join", f"{node.endpoint}, {node.endpoint}", "--timeout", "30s"]) == 0
            return [it for it in capsys.readouterr().err.splitlines() if "is named" in it]

        assert notes("anomalies latncy Web1 w*") == [
            "note: no signal, service or node is named 'latncy'; did you mean 'latency'?"
        ]
        assert notes("advise hot_key wbe1 --for 100ms") == [
            "note: no rule, service or node is named 'wbe1'; did you mean 'web1'?"
        ]
