from tests.unit.fdn.cli.failing_shop import failing_shop


def test_a_failed_call_is_listed_shown_and_exported(capsys):
    with failing_shop(capsys) as (typed, trace_id, _):
        assert trace_id in typed("trace errors pay")
        assert trace_id not in typed("trace ls pa")
        shown = typed(f"trace show {trace_id[:8].upper()}")
        assert shown.index("\n  pay ") < shown.index('await node.call("pay"') < shown.index("raise ValueError")
        assert f'"traceId": "{trace_id}"' in typed("trace export")
        typed("trace show xyz", 2)
