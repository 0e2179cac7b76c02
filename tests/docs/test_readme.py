"""What the README promises on its first screen: calls, events and a lock survive `kill -9`."""

import pytest

from tests.docs.conftest import Stage
from tests.docs.readme import survive_kill

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def test_calls_events_and_the_lock_go_on_after_a_kill(stage: Stage):
    survive_kill(stage)
