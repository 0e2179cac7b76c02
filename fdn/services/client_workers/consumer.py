"""A durable subscription that this node holds as a client's proxy. The client gets each event as a CALL."""

import inspect
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import BadRequest, Error
from fdn.forwarding.client_workers import RemoteWorker, WorkerGone, WorkerRun
from fdn.messages.subject_matching import valid_pattern
from fdn.receiving.delivery import DeliveryInterrupted
from fdn.services.client_workers.client_task_runner import refuse_unknown
from fdn.services.log.records import StoredEvent
from fdn.services.streams.consumers.options import durable_options
from fdn.services.streams.consumers.part import ConsumersPart
from fdn.services.streams.consumers.subscription import DurableSubscription
from fdn.services.tasks.context import RetryAfter
from fdn.system_requests.retry import with_retries
from fdn.transports.wire.envelope import MetaKey

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("consume",)

_CONCURRENCY_MAX: Final = 1024
_RESULT_BYTES_MAX: Final = 1024  # the limit of a streamed reply; small, because the reply's content is ignored
_REJOIN_S: Final = 0.5


async def consume(kernel: "Kernel", worker: RemoteWorker, group: str, options: Mapping[str, Any]) -> None:
    """Join a consumer group for a client worker, and return when the group is stored. An outage only delays that.

    Raises:
        Error: An option is invalid, the worker's key may not subscribe, or no stream has the pattern.
    """
    declared = {key for key, it in inspect.signature(durable_options).parameters.items() if it.kind is it.KEYWORD_ONLY}
    refuse_unknown(f"a consumer of group {group}", options, {"pattern", *declared} - {"durable"})
    chosen = dict(options)
    if not isinstance(pattern := chosen.pop("pattern", None), str):
        raise BadRequest(f"a consumer of group {group} has no pattern", hint='pass one, such as "orders.>"')
    if type(concurrency := chosen.get("concurrency")) is int and concurrency > _CONCURRENCY_MAX:
        raise BadRequest(f"concurrency={concurrency}", hint=f"expected at most {_CONCURRENCY_MAX}")
    worker.rule = "subscribe", valid_pattern(pattern)
    if kernel.access is not None and (denied := kernel.access.permissions.denial(worker.peer, *worker.rule)):
        raise denied

    async def deliver(stream: str, event: StoredEvent, attempt: int) -> None:
        body = {
            "subject": event.subject,
            "payload": event.body,
            "stream": stream,
            "sequence": event.sequence,
            "attempt": attempt,
            "at": event.time,
            "id": event.id,
            "key": (event.meta or {}).get(MetaKey.PARTITION_KEY),
        }
        try:
            await worker.run(WorkerRun(body, _RESULT_BYTES_MAX))
        except WorkerGone as gone:
            raise DeliveryInterrupted(is_crash=gone.is_crash, is_begun=gone.is_begun) from None
        except Error as error:
            if isinstance(pause_s := error.facts.get("retry_after_s"), int | float):
                raise RetryAfter(pause_s) from error
            raise

    part = await kernel.load(ConsumersPart)

    async def join() -> None:
        if not worker.is_leaving:
            subscription = await part.subscribe(pattern, deliver, None, takes_stored=True, durable=group, **chosen)
            worker.start(_tie_to_worker(worker, subscription))

    await with_retries(join, _REJOIN_S)


async def _tie_to_worker(worker: RemoteWorker, subscription: DurableSubscription[Any]) -> None:
    """Tie a subscription to its worker: when one ends, end the other. Pause fetching while the worker is blocked."""

    def on_change() -> None:
        if worker.is_leaving:
            subscription._stop()
        else:
            subscription._pause(is_paused=worker.is_blocked)

    worker.on_change = on_change
    if worker.is_leaving:
        await subscription.close()
    # Unlike `wait_closed`, this lets the subscription wait for a stream that was removed.
    await subscription._ended.wait()
    subscription._is_noticed = True
    if subscription.error is not None:
        worker.refuse(subscription.error)
