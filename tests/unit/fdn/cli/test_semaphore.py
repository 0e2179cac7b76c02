import json

import fdn.sync
from fdn.cli.root import run


def test_the_semaphore_limits_concurrent_holders(agreed: fdn.sync.Node):
    with agreed.semaphore("cli", 2):
        assert run(["semaphore", "run", "cli", "-n", "2", "--", "true"]) == 0
        assert run(["semaphore", "run", "cli", "-n", "2", "--take", "2", "--wait", "0", "--", "true"]) == 8
        assert run(["semaphore", "run", "cli", "-n", "3", "--", "true"]) == 8
        assert run(["semaphore", "resize", "cli", "3"]) == 0
        assert run(["semaphore", "run", "cli", "-n", "2", "--take", "2", "--wait", "0", "--", "true"]) == 0
        assert run(["semaphore", "ls", "cli"]) == 0


def test_the_list_and_a_timeout_show_a_resize(agreed: fdn.sync.Node, capsys):
    semaphore = agreed.semaphore("resized", 10)
    semaphore.resize(1)
    assert run(["semaphore", "ls", "resized"]) == 0
    assert "resized is unused, and a resize has set its permits to 1" in capsys.readouterr().err
    with semaphore:
        assert run(["semaphore", "ls", "resized", "--json"]) == 0
        assert [row["size"] for row in json.loads(capsys.readouterr().out)] == [1]
        assert run(["semaphore", "run", "resized", "-n", "10", "--wait", "0.2", "--", "true"]) != 0
        assert "its permits to 1 in place of 10" in capsys.readouterr().err
