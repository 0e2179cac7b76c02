import json

from tests.unit.fdn.cli.failing_shop import failing_shop


def test_changes_are_listed_and_filtered(capsys):
    with failing_shop(capsys) as (typed, _, _):
        assert ", code " in typed("journal --since 1h --kind deployment")
        assert json.loads(typed("journal nobody --json")) == []
