import pytest

import fdn
from fdn.client.driver import Driver


def test_what_is_known_before_it_is_connected():
    driver = Driver("tcp://127.0.0.1:1", "tcp://127.0.0.1:2")
    assert (driver.endpoint, driver.connections, driver.timeout) == ("tcp://127.0.0.1:1", 0, 5.0)
    driver.timeout = 2.0
    assert driver._verbs.timeout_s == 2.0


def test_it_needs_somebody_to_talk_to():
    with pytest.raises(fdn.BadRequest, match="needs an address"):
        Driver()
