from tests.unit.fdn.cli.stream_shop import stream_shop

PATTERNS = b"""[patterns]
paid = "orders.new then bank.paid within 1h by payload"
unshipped = "orders.new where payload > 72 without orders.shipped within 1us by payload"
still_open = "orders.new without orders.shipped within 1d"
repeated = "orders.* then orders.new within 1h by payload"
"""


def test_patterns_match_over_two_streams(capsys, tmp_path):
    (file := tmp_path / "patterns.toml").write_bytes(PATTERNS)
    with stream_shop(capsys, tmp_path) as (typed, _):
        found = typed(f"stream match {file} --json", 1)  # without a stream for it, each payment would look missing
        assert [each["pattern"] for each in found] == ["unshipped"]
        typed("stream create bank")
        typed("pub bank.paid 72")
        found = typed(f"stream match {file} --since 7d --json")
        assert [(each["pattern"], each["key"]) for each in found] == [("unshipped", "73"), ("paid", "72")]
        assert typed(f"stream match {file} --until 1d --json") == []
        typed(f"stream match {tmp_path}/absent.toml", 2)
