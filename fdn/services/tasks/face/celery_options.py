"""Migration hints for the options of Celery that fdn lacks. The error for an unknown option shows its hint."""

from typing import Final

__all__ = ("CELERY_HINTS",)

_HOOK: Final = "use a hook: an fdn.Interceptor with on_run"
_LATE: Final = "omit it: fdn acknowledges late, and runs a task again if its worker dies"
_GROUPS: Final = {
    "bind": "omit it, and replace self by a parameter `task: fdn.TaskContext`; for self.retry(), raise fdn.RetryAfter",
    "autoretry_for": "write retry_on= with retries=",
    "dont_autoretry_for": "write no_retry=",
    "max_retries retry_kwargs": "write retries= in the decorator, and backoff= for the pause",
    "default_retry_delay": "write backoff= and an equal backoff_max=",
    "retry_backoff": "write backoff=, the first pause, which doubles",
    "retry_backoff_max": "write backoff_max=",
    "retry_jitter": "omit it: each pause of backoff= gets up to 10 % of jitter",
    "rate_limit": 'write rate=, such as "10/m", which holds for the whole cluster',
    "time_limit": "write timeout= in the decorator, with processes= to kill a run that blocks",
    "soft_time_limit": "write soft_timeout= in the decorator, and catch fdn.SoftTimeout",
    "ignore_result": "omit it, and return None; keep= in the decorator sets how long an ended task is stored",
    "result_expires": "write keep=",
    "store_errors_even_if_ignored": "omit it: fdn stores each error",
    "track_started": "omit it: a running task has the state STARTED",
    "acks_late reject_on_worker_lost retry_on_worker_lost": _LATE,
    "acks_on_failure_or_timeout acks_on_failure acks_on_timeout": "omit it: retries= repeats a failure or a timeout",
    "throws": "list the expected errors in no_retry=; fdn logs each failed task",
    "base before_start on_success on_failure on_retry after_return Request Strategy": _HOOK,
    "queue exchange routing_key router": "omit it: the nodes whose app declares a task run it, so use one app a queue",
    "serializer compression content_type content_encoding": "omit it: arguments and results are MessagePack",
    "pydantic pydantic_strict pydantic_context pydantic_dump_kwargs": "omit it, and annotate the models' parameters",
    "typing": "omit it: fdn checks the arguments against the function",
    "backend result_cls connection producer publisher reply_to delivery_mode": "omit it: the nodes store the tasks",
    "retry retry_policy": "omit it: fdn repeats a submission for calls.timeout_s, and retries= repeats a run",
    "link link_error chain chord": "write a workflow: await flow.child for each task, inside try for its error",
    "group_id group_index": "use tasks.submit_many(group=)",
    "headers": "submit inside `with fdn.headers({...})`",
    "shadow shadow_name": "omit it; name= in the decorator names a task",
    "send_events trail add_to_parent root_id parent_id": "omit it: `fdn dashboard` and the traces show the tasks",
    "resultrepr_maxsize argsrepr kwargsrepr": "omit it: fdn logs neither arguments nor results",
    "lazy filter abstract autoregister": "omit it: the decorator declares the task at once",
    "callback": "call that function with the value of get()",
    "on_message on_interval": "poll the handle's state, or read the task's progress with tasks.get(id)",
}
CELERY_HINTS: Final = {option: hint for options, hint in _GROUPS.items() for option in options.split()}
