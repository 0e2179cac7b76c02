from tests.unit.fdn.cli.stream_shop import stream_shop


def test_a_stream_is_declared_read_and_removed(capsys, tmp_path):
    with stream_shop(capsys, tmp_path) as (typed, _):
        typed("stream add audit --subjects login.*,logout.* --max-age 1h --replicas 1")
        changed = typed("stream edit audit --max-bytes 1MiB --json")
        assert (changed["subjects"], changed["keep"], changed["bytes_max"]) == (["login.*", "logout.*"], 3600, 2**20)
        assert typed("stream replay orders --from-sequence 2 --raw").split() == ["72", "73"]
        assert typed("stream get orders 3 --json")["id"] == "order-73"
        typed("stream get orders 4", 4)
        assert [typed("sub orders.> --durable mail --count 1 --json")["payload"] for _ in range(2)] == [71, 72]
        assert "mail" in typed("stream info orders")
        assert typed("stream purge orders --yes --json")["events"] == 0
        typed("stream rm audit", 2)
        typed("stream rm audit --yes")
        assert "audit" not in typed("stream ls")
