import pytest

import fdn
from fdn.verbs.options import check_timeout, send_options


def test_unset_options_come_from_the_settings():
    assert not send_options(None, None, None, None, "wait").refuse
    assert send_options(None, None, None, None, "refuse").refuse
    assert not send_options(None, None, None, "wait", "refuse").refuse
    assert send_options(None, None, None, "refuse", "wait").refuse


def test_send_options_are_parsed_and_validated():
    options = send_options("k", 2, "l", None, "wait")
    assert (options.key, options.priority, options.latest) == ("k", 2, "l")
    with pytest.raises(fdn.BadRequest, match="expected 'wait' or 'refuse'"):
        send_options(None, None, None, "maybe", "wait")  # type: ignore[arg-type]


@pytest.mark.parametrize("timeout", [0, -1.0, "0s", float("-inf")])
def test_a_timeout_that_cannot_be(timeout: float):
    with pytest.raises(fdn.BadRequest, match="expected a number of seconds above 0"):
        check_timeout(timeout)


def test_a_timeout_that_can_be():
    check_timeout(None)
    check_timeout(0.001)
