import dataclasses
from typing import Any

import pytest

from fdn.errors import ConfigError
from fdn.settings import CallSettings, DataSettings, check_value, setting_fields

RANGED = [(key, field) for key, field in setting_fields() if "low" in field.metadata]


def test_every_number_has_a_range_that_holds_its_default() -> None:
    numbers = [key for key, field in setting_fields() if field.type in (int, float)]
    assert numbers == [key for key, _ in RANGED]
    for key, field in RANGED:
        check_value(key, field, field.default)


@pytest.mark.long(keep_one_in=8)
@pytest.mark.parametrize(("key", "field"), RANGED, ids=[key for key, _ in RANGED])
def test_ranges_are_kept_and_named(key: str, field: dataclasses.Field[Any]) -> None:
    low, high = field.metadata["low"], field.metadata["high"]
    for value in (low, high):
        check_value(key, field, value)
    wrong = [low - 1, high + 1] + ([float("nan")] if field.type is float else [])
    for value in wrong:
        with pytest.raises(ValueError, match="expected"):
            check_value(key, field, value)


def test_the_message_names_key_value_and_range() -> None:
    with pytest.raises(ConfigError, match=r"^data.credit_bytes = 5: expected 65536 to 4294967296 \(64KiB to 4GiB\)$"):
        DataSettings(credit_bytes=5)


def test_a_float_may_be_given_as_a_whole_number_but_not_the_reverse() -> None:
    assert CallSettings(timeout_s=1).timeout_s == 1
    with pytest.raises(ConfigError, match="a whole number"):
        CallSettings(retries=1.0)  # type: ignore[arg-type]  # the point of the test
