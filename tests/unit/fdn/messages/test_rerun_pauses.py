import pytest

from fdn.errors import ConfigError
from fdn.messages.retries_argument import retry_delays, valid_retries


def test_pauses_double_up_to_five_seconds():
    assert list(retry_delays(8)) == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]


@pytest.mark.parametrize(("retries", "handler"), [(-1, print), ("2", print), (True, print), (1, None)])
def test_impossible_retries_are_refused(retries, handler):
    with pytest.raises(ConfigError, match="retries="):
        valid_retries(retries, handler)
