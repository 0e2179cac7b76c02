import datetime

import pytest

import fdn
from fdn.services.streams.consumers.moments import read_moment


@pytest.mark.parametrize(
    ("value", "moment"),
    [
        ("2h", 2e9 - 7200),
        (60, 2e9 - 60),
        (datetime.timedelta(1), 2e9 - 86400),
        ("now", 2e9),
        ("2h ago", 2e9 - 7200),
        (datetime.date(2027, 1, 15), read_moment("since", "2027-01-15", 0)),
        ("inf", 0),
        ("99999d", 0),
        ("1800000000", 1.8e9),
        ("2027-01-15T09:00+01:00", 1.8e9),
        ({"at": 1.8e9}, 1.8e9),
        ("journal:ab-n1", "ab-n1"),
    ],
)
def test_forms(value, moment):
    assert read_moment("since", value, 2e9) == moment


@pytest.mark.parametrize("value", ["", "2027-13-01", -1, True, float("nan"), 1.8e12, {}, []])
def test_other_values_are_refused(value):
    with pytest.raises(fdn.BadRequest, match="since="):
        read_moment("since", value, 2e9)
