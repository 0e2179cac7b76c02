import fdn


def test_the_section_takes_durations():
    assert fdn.Settings(parts={"config": {"unread_s": "1d"}}).section("config").unread_s == 86400
