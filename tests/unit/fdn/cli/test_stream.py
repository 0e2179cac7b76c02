import click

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


def test_a_lower_limit_asks_at_a_terminal_before_it_removes_events(capsys, tmp_path, monkeypatch):
    with stream_shop(capsys, tmp_path) as (typed, _):
        monkeypatch.setattr("sys.stdin.isatty", lambda: True)
        asked = []

        def decline(question, **_):
            asked.append(question)
            raise click.Abort

        monkeypatch.setattr("click.confirm", decline)
        typed("stream update orders --keep 1d --max-msgs 3")
        assert not asked
        for lower in ("--keep 7", "--max-msgs 2", "--max-bytes 10"):
            typed(f"stream update orders {lower}", 1)
        assert len(asked) == 3
        assert typed("stream replay orders --since 0 --raw").split() == ["71", "72", "73"]
        assert typed("stream update orders --max-msgs 2 --yes --json")["events_max"] == 2
