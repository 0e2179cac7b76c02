from tests.unit.fdn.cli.stream_shop import stream_shop


def test_a_story_lists_the_events_of_one_key(capsys, tmp_path):
    with stream_shop(capsys, tmp_path) as (typed, _):
        _, line = typed("events story order-72").splitlines()
        assert line.endswith("orders/2 72")
        typed("events story order-7", 4)
