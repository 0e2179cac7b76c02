import inspect

import pytest

from fdn.services.streams.api import StreamAdmin
from fdn.services.tasks.face.definition import define_task
from tools.soaks.restore_options import STREAM_OPTIONS, TASK_OPTIONS


@pytest.mark.parametrize(("function", "table"), [(StreamAdmin.create, STREAM_OPTIONS), (define_task, TASK_OPTIONS)])
def test_the_soak_of_restores_draws_every_option(function, table):
    options = {it.name for it in inspect.signature(function).parameters.values() if it.kind is it.KEYWORD_ONLY}
    assert {key for row in table for key in row} == options - {"name"}
