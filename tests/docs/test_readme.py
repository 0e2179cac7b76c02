"""What the README promises on its first screen: a task survives `kill -9`."""

import pytest

from tests.docs.conftest import Stage
from tests.docs.readme import survive_kill

pytestmark = [pytest.mark.slow, pytest.mark.timeout(150)]


def test_task_ends_on_another_process_after_a_kill(stage: Stage):
    survive_kill(stage)
