import json

from fdn.cli.root import run


def test_the_result_has_the_three_figures(capsys):
    assert run(["bench", "dashboard", "--nodes", "1", "--seconds", "10ms", "--no-browser", "--json"]) == 0
    assert json.loads(capsys.readouterr().out).keys() >= {"bytes_per_s", "server_cpu", "first_paint_ms"}
