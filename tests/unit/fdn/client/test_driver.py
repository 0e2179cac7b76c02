import pytest

import fdn
from fdn.client.driver import Driver


def test_endpoint_and_timeout_are_available_before_connecting():
    driver = Driver("tcp://127.0.0.1:1", "tcp://127.0.0.1:2")
    assert (driver.endpoint, driver.connections, driver.timeout) == ("tcp://127.0.0.1:1", 0, 5.0)
    driver.timeout = 2.0
    assert driver._operations.timeout_s == 2.0


def test_a_driver_needs_an_address():
    with pytest.raises(fdn.BadRequest, match="needs an address"):
        Driver()
