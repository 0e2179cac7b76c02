import json

import pytest

import fdn
from fdn.cli.root import run


class Math:
    def invert(self, number: int) -> float:
        return 1 / number


def test_methods_are_merged_over_the_nodes(capsys):
    with fdn.sync.Node(name="a") as first, fdn.sync.Node(name="b", join=[first.endpoint]) as second:
        for node in (first, second):
            node.serve("shop.math", Math)
            node.call(f"shop.math.invert@{node.name}", 1)
        with pytest.raises(fdn.RemoteError):
            first.call("shop.math.invert@a", 0)
        words = ["service", "stats", "shop.math", "-j", second.endpoint, "--timeout", "30s"]
        assert run([*words, "--by", "service", "--json"]) == 0
        rows = json.loads(capsys.readouterr().out)["series"]
        assert [(row["side"], row["count"], row["errors"]) for row in rows] == [("receiver", 3, 1), ("caller", 3, 1)]
        assert run(words) == 0
        assert "shop.math.invert call receiver 3" in " ".join(capsys.readouterr().out.split())
