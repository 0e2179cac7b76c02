"""`fdn.ActorContext`, which gives an actor its identity, and the effects that commit with its state."""

import contextvars
import datetime
import functools
import logging
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, ConfigError
from fdn.scopes.context import get_scope, loop_time
from fdn.services.actors.messages import ActorAlarm
from fdn.values.durations import Duration, refuse_months, to_seconds
from fdn.values.entropy import random_bytes

if TYPE_CHECKING:
    from fdn.services.actors.declaration import ActorClass

__all__ = ("ActorContext", "TurnEffects", "chain_var", "repeated_var")

_log = logging.getLogger(__name__)
# The actor calls that wait for the running code, each as (actor, method, turn number); see `ActorCall.chain`.
chain_var: Final = contextvars.ContextVar[tuple[tuple[str, str, int], ...]]("fdn_actor_chain", default=())
# The number of the turn that runs a retried call, whose method may have run before.
repeated_var: Final = contextvars.ContextVar[int | None]("fdn_actor_repeated", default=None)


class TurnEffects(msgspec.Struct):
    """The effects of one call. They take effect only after its commit.

    Attributes:
        now: The start of the call, in seconds since 1970.
        result: The encoded result.
        state: The new state. None means unchanged, and empty bytes mean deleted.
        notes: The type notes of `state`; see `fdn.services.actors.type_notes`.
        alarms: The alarms that the call has set, by name. None cancels an alarm.
        unnamed: For each name in `alarms` that the call first set without `name=`, that first alarm.
        replaced: The method of an alarm without `name=` that has replaced another alarm of this call, or empty.
        has_late_change: Whether a task or thread left over from a failed call has changed its copy of the state.
        has_doubtful_change: Whether a thread of a failed call may have made this call's change of the state.
        has_change_after_delete: Whether the call has assigned a new state or set an alarm after `delete`.
        outbox: Requests to other tenants of the partitions, such as tasks, each as partition, tenant and request.
        warnings: Problems of the state, each as its kind and detail.
        began_at: The start of the call, in monotonic time.
        is_constrained: Whether pydantic's constraints apply to the tasks that the call submits. An alarm that was
            stored before those checks existed passes its exemption on to its tasks and alarms.
        may_note: Whether the arguments of alarms and tasks may have type notes.
    """

    now: float
    result: bytes = b""
    state: bytes | None = None
    alarms: dict[str, ActorAlarm | None] = {}
    outbox: list[tuple[int, str, bytes]] = []
    notes: bytes = b""
    warnings: tuple[tuple[str, str], ...] = ()
    began_at: float = msgspec.field(default_factory=loop_time)
    is_constrained: bool = True
    unnamed: dict[str, ActorAlarm] = {}
    replaced: str = ""
    has_late_change: bool = False
    has_doubtful_change: bool = False
    has_change_after_delete: bool = False
    may_note: bool = False

    def time(self) -> float:
        """Return the current seconds since 1970, so that a delay counts from its request, not the call's start."""
        return self.now + loop_time() - self.began_at


class ActorContext:
    """An actor's view of itself. Annotate an attribute or a parameter of the actor with this class to receive it.

    Each effect commits together with the state of the running call. An exception drops it.

    Attributes:
        name: The name of the actor's class.
        key: The actor's key.
        node: The name of the node that holds the actor.
    """

    def __init__(self, declared: "ActorClass", key: str, node: str) -> None:
        self.name: str = declared.name
        self.key: str = key
        self.node: str = node
        self._declared = declared
        # The running call's effects; None between calls. `ActorInstance` sets this and `_chain`.
        self._effects: TurnEffects | None = None
        self._chain: object = None  # the running call's value of `chain_var`
        self._object: Any = None  # the actor's object, during a call
        self._deleted: object = None  # the value of `state` at the running call's `delete`

    def __repr__(self) -> str:
        return f"<ActorContext {self.name}/{self.key} on {self.node}>"

    def alarm(
        self,
        method: Callable[..., Any] | str,
        *args: Any,
        after: Duration | None = None,
        at: datetime.datetime | None = None,
        name: str = "",
    ) -> None:
        """Call one of this actor's methods later. An alarm that is due during an outage fires late.

        Args:
            method: A public method, such as `self.clear`.
            *args: The method's arguments.
            after: The delay.
            at: The time, with a time zone, instead of `after`.
            name: The alarm replaces an earlier alarm of this name. The default is the method's name.
                Without a name, the replacement of other arguments causes the warning `alarm_replaced`.

        Raises:
            BadRequest: The method, an argument or the time is invalid.
        """
        effects, called = self._current_effects("alarm"), _name_of(method)
        if (declared := self._declared.methods.get(called)) is None:
            known = ", ".join(self._declared.methods)
            raise BadRequest(
                f"actor {self.name} has no public method {called!r}", hint=f"an alarm calls one of {known}"
            )
        if (after is None) == (at is None) or (at is not None and getattr(at, "tzinfo", None) is None):
            hint = 'pass after="5m", or at= a datetime with a time zone'
            raise BadRequest(f"alarm(after={after!r}, at={at!r})", hint=hint)
        due = at.timestamp() if at else effects.time() + to_seconds("after", after or 0.0)
        if isinstance(after, str):
            _warn_of_months(self.name, after)
        packed = declared.encode(args, {}, may_note=effects.may_note)[0]
        declared.decode(declared.name_arguments(packed, {}), checks=False)  # validate now, as when the alarm fires
        headers = dict(scope.headers) if (scope := get_scope()) is not None and scope.headers else None
        alarm = ActorAlarm(
            called,
            packed,
            max(due, effects.now),
            headers=headers,
            is_constrained=effects.is_constrained,
            parameters=declared.parameter_list if args else "",
        )
        if not name and called not in effects.alarms:
            effects.unnamed[called] = alarm
        elif not name and alarm.displaces(effects.alarms[called]):
            effects.replaced = called
        effects.alarms[name or called] = alarm
        effects.has_change_after_delete = effects.state is not None

    def cancel_alarm(self, name: Callable[..., Any] | str) -> None:
        """Cancel the alarm with this name, or the alarm that is named after this method. An unknown name is ignored."""
        self._current_effects("cancel_alarm").alarms[_name_of(name)] = None

    def submit(
        self,
        task: Callable[..., Any] | str,
        /,
        *args: Any,
        id: str = "",
        after: Duration | None = None,
        at: datetime.datetime | None = None,
        priority: int | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **keywords: Any,
    ) -> str:
        """Submit a task if, and only if, the running call commits. The options are those of `fdn.Node.submit`.

        Returns:
            The task's id, for `node.tasks`. The task is stored there shortly after the call's reply. If a task
            has this `id` and other arguments, the new one is stored as failed, under `id` with a suffix.

        Raises:
            BadRequest: An option is invalid or also a parameter of the task, or the arguments do not fit
                or exceed 256 KiB.
        """
        from fdn.services.tasks.actor_tasks import (  # imported late: few actors submit tasks
            refuse_ambiguous,
            task_entry,
        )

        effects, named = self._current_effects("submit"), {**(kwargs or {}), **keywords}
        options = {"id": id or None, "after": after, "at": at, "priority": priority}
        refuse_ambiguous(task, args, named, [key for key, it in options.items() if it is not None])
        id = id or random_bytes(12).hex()
        entry = task_entry(
            task,
            args,
            named,
            id=id,
            may_note=effects.may_note,
            after=after,
            at=at,
            priority=priority,
            now=effects.time(),
            is_constrained=effects.is_constrained,
        )
        effects.outbox.append((entry.partition, entry.tenant, entry.request))
        return id

    def delete(self) -> None:
        """Delete the actor's state and alarms when the call ends. The next call finds a fresh actor."""
        effects = self._current_effects("delete")
        effects.state = b""
        effects.has_change_after_delete = False
        self._deleted = getattr(self._object, "state", None)

    def _current_effects(self, method: str) -> TurnEffects:
        """Return the running call's effects, or raise if the method `method` cannot be used here."""
        if not self._declared.is_saved:
            hint = "annotate `state` in the class"
            raise ConfigError(f"{method}() needs saved state, and actor {self.name} has none", hint=hint)
        # A task left over from an earlier call has that call's chain, so it cannot add effects to the running call.
        if self._effects is None or chain_var.get() is not self._chain:
            hint = "call it in a method of the actor, not in its constructor or in a background task"
            raise BadRequest(f"{method}() of actor {self.name}/{self.key} is used outside a call", hint=hint)
        return self._effects


@functools.lru_cache(maxsize=256)  # each text is logged once
def _warn_of_months(actor: str, after: str) -> None:
    """Log a delay such as "6M", which may mean months but counts as minutes.

    It is not refused, because that would make the calls of a working program fail.
    """
    try:
        refuse_months("after", after)
    except BadRequest as error:
        _log.warning("an alarm of actor %s takes its delay as minutes: %s", actor, error.message)


def _name_of(method: Callable[..., Any] | str) -> str:
    return method if isinstance(method, str) else str(getattr(method, "__name__", method))
