"""Renaming a class or moving a module changes nothing on the wire, on disk, or in a logging configuration."""

from pathlib import Path

from tools.testing import formats


def test_tags_fields_and_errors_match_the_recorded_list():
    recorded = Path(__file__).with_name("formats.txt").read_text(encoding="utf-8").splitlines()
    listed = formats.listing()
    assert not sorted({*recorded} - {*listed}), "a recorded name has changed; only fields with defaults may be appended"
    assert not sorted({*listed} - {*recorded}), "record new names, as tools/testing/formats.py describes"


def test_no_error_takes_its_stored_name_from_its_module():
    assert not formats.derived_error_names(), "set `_stored_name` in each of these classes"


def test_no_struct_takes_its_tag_from_its_class_name():
    assert not formats.derived_tags()
