"""A repeated request denies its effect only if no try may have had one."""

import types

import pytest

from fdn.errors import DeadlineExceeded, Unreachable, may_have_run
from fdn.services.tasks.face.task_sender import TaskSender
from fdn.services.tasks.requests import DeleteSchedule
from fdn.testing import virtual


@pytest.mark.parametrize(
    ("first", "is_retryable"),
    [(Unreachable("not sent"), True), (may_have_run(Unreachable("lost")), False), (DeadlineExceeded("late"), False)],
    ids=str,
)
@virtual
async def test_the_last_error_mentions_the_earlier_attempts(first, is_retryable):
    errors = [first]

    async def ask(request, timeout_s):
        raise errors.pop() if errors else Unreachable("no node answers")

    async def sleep(seconds):
        pass

    port = types.SimpleNamespace(
        send_once=ask, is_closed=bool, sleep=sleep, steady=float, timeout_s=10.0, declare_retried=str
    )
    with pytest.raises(Unreachable) as raised:
        await TaskSender(port).send_request(DeleteSchedule("work", "daily"))
    assert raised.value.retryable == is_retryable
