import pytest

import fdn
from fdn.errors import ConfigError
from fdn.messages.retries_argument import retry_pause_s, valid_retries


def test_pauses_double_up_to_five_seconds():
    assert [retry_pause_s(OSError(), it) for it in range(1, 9)] == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]


def test_a_requested_pause_lasts_at_most_an_hour():
    assert [retry_pause_s(fdn.RetryAfter(it), 3) for it in (0, "10s", "9d")] == [0, 10, 3600]


@pytest.mark.parametrize("retries", [-1, "2", True])
def test_impossible_retries_are_refused(retries):
    with pytest.raises(ConfigError, match="retries="):
        valid_retries(retries)
