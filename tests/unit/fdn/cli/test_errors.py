from tests.unit.fdn.cli.failing_shop import failing_shop


def test_a_group_has_its_place_and_trace(capsys):
    with failing_shop(capsys) as (typed, trace_id, _):
        _, row = typed("errors").splitlines()
    assert row.strip().startswith("1  ValueError  shop.py:")
    assert row.endswith(f"{trace_id}  negative: -1.0")
