"""Chosen errors and new arguments hold on threads, in worker processes and on a blocking client."""

import pytest

import fdn
import fdn.sync


def send(to: list[str], task: fdn.TaskContext) -> list[str]:
    if to == ["bug"]:
        raise KeyError(task.attempt)
    if task.attempt == 1:
        raise fdn.RetryAfter(0, args=[to[1:]])
    if task.attempt == 2:
        raise ConnectionError
    return to


@pytest.mark.parametrize("place", ["thread", "process", "step in a process", "blocking client"])
def test_a_plain_function_retries_by_the_rule(place, tmp_path):
    app = fdn.App("mail")
    options = {"retries": 3, "backoff": 0, "retry_on": OSError, "processes": int("process" in place)}
    if "step" in place:

        @app.workflow(name="send")
        async def notify(flow: fdn.Flow, to: list[str]) -> list[str]:
            return await flow.step(send, to, **options)
    else:
        (fdn.App("worker") if "client" in place else app).task(**options)(send)

    with (
        fdn.sync.Node(app, data_dir=str(tmp_path)) as node,
        fdn.sync.Client(node.endpoint, timeout=60) as client,
    ):
        if "client" in place:
            client.work(send)
        assert client.submit("send", ["ann", "bob"]).result(60) == ["bob"]
        with pytest.raises(fdn.RemoteError, match=r"KeyError.*1"):
            client.submit("send", ["bug"]).result(60)
