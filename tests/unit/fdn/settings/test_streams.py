import datetime

import pytest

import fdn


def test_durations_and_sizes_take_every_form():
    fields = {"subjects": "a.>", "keep": "2h", "bytes_max": "1MiB", "dedup_window": datetime.timedelta(minutes=1)}
    expected = fdn.StreamSettings(subjects=["a.>"], keep=7200, bytes_max=2**20, dedup_window=60)
    assert fdn.Settings(streams={"a": fields}).streams == {"a": expected}


@pytest.mark.parametrize(
    ("streams", "text"),
    [
        (["a"], "expected a map"),
        ({"a": "a.>"}, "expected an fdn.StreamSettings"),
        ({"a.b": {"subjects": "a"}}, "expected a name"),
        ({"a": {}}, "has no subjects"),
        ({"a": {"subjects": "a.>.b"}}, "streams.a.subjects"),
        ({"a": {"subjects": "fdn.>"}}, "streams.a.subjects"),
        ({"a": {"subjects": "a\0"}}, "printable"),
        ({"a": {"subjects": "a", "copies": 9}}, "expected 0 to 7"),
        ({"a": {"subjects": "a", "keep": "long"}}, "a duration"),
    ],
)
def test_an_invalid_declaration_is_refused(streams, text):
    with pytest.raises(fdn.ConfigError, match=text):
        fdn.Settings(streams=streams)


def test_commas_separate_subjects_in_one_text_as_on_the_command_line():
    assert fdn.StreamSettings(subjects="a.new, b.new,c").subjects == ("a.new", "b.new", "c")
