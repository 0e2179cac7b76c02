"""`fdn.ActorContext`, which gives an actor its identity, and the effects that commit with its state."""

import contextlib
import contextvars
import datetime
import itertools
import math
import sys
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, ConfigError
from fdn.scopes.context import get_scope, loop_time
from fdn.services.actors.messages import ActorAlarm
from fdn.values.durations import Duration, refuse_months, to_seconds

if TYPE_CHECKING:
    from fdn.services.actors.actor_instance import TurnInput
    from fdn.services.actors.declaration import ActorClass
    from fdn.services.actors.inner_calls import InnerCalls
    from fdn.services.actors.state_parts import Content

__all__ = ("ActorContext", "RunningCall", "TurnEffects", "call_var", "handler_var")

# The actor call that the running code stems from. It may have ended.
call_var: Final = contextvars.ContextVar["RunningCall | None"]("fdn_actor_call", default=None)
# The call whose code was handling an exception when it started the running task.
handler_var: Final = contextvars.ContextVar["RunningCall | None"]("fdn_actor_handler", default=None)
_FURTHER: Final = "~"  # between a method's name and a number, in the name of that method's further alarm


class TurnEffects(msgspec.Struct):
    """The effects of one call. They take effect only after its commit.

    Attributes:
        now: The start of the call, in seconds since 1970.
        result: The encoded result.
        state: The new state. None means unchanged, and empty bytes mean deleted.
        notes: The type notes of `state`; see `fdn.services.actors.type_notes`.
        alarms: The alarms that the call has set, by name. None cancels an alarm.
        deletes: Whether the call has deleted the former state and alarms. `state` and `alarms` are a fresh actor's.
        outbox: Requests to other tenants of the partitions, such as tasks, each as partition, tenant and request.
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
    began_at: float = msgspec.field(default_factory=loop_time)
    is_constrained: bool = True
    deletes: bool = False
    may_note: bool = False

    def time(self) -> float:
        """Return the current seconds since 1970, so that a delay counts from its request, not the call's start."""
        return self.now + loop_time() - self.began_at


class RunningCall:
    """A call as its code sees it. The tasks that the call starts inherit it, and keep it after its end.

    Attributes:
        chain: The actor calls that wait for the code, each as (actor, method, turn number); see `ActorCall.chain`.
        origin: That of `TurnInput`; empty for a constructor, and after the call's end.
        inner: The calls to other actors, from the first one on.
        deleted_parts: The content of the state at `ActorContext.delete`.
        has_new_state: Whether the method has assigned `state` since then.
    """

    actor: Any = None
    is_open = True
    deleted_parts: "Collection[Content]" = ()
    has_new_state = False
    _watch: contextlib.ExitStack | None = None
    inner: "InnerCalls | None" = None

    def __init__(self, turn: "TurnInput", effects: TurnEffects) -> None:
        self.turn = turn
        self.effects = effects
        self.chain = turn.chain
        self.origin = turn.origin
        self._ambient_error = sys.exception()  # a turn may begin within its caller's `except`

    def close(self) -> None:
        """End the call, and free its values."""
        self.is_open = False
        self.origin = ()
        if self._watch is not None:
            self._watch.close()
        del self.turn, self.effects
        self.actor = self.inner = self._ambient_error = None

    def is_handling(self) -> bool:
        """Return whether the running code handles an exception, as in `except`, `finally` or `__aexit__`."""
        error = sys.exception()
        return (error is not None and error is not self._ambient_error) or handler_var.get() is self

    def inner_calls(self) -> "InnerCalls":
        """Return `inner`, which the first use creates."""
        if self.inner is None:
            from fdn.services.actors.inner_calls import InnerCalls  # imported late: a client never needs it

            self.inner = InnerCalls((self.chain[-1][0], self.origin))
        return self.inner

    def add_task(self, name: str, new: Any) -> bool:
        """Add a `NewTask` to the call's commit. Return False if the call has ended."""
        from fdn.services.tasks.actor_tasks import outbox_entry  # imported late: few actors submit tasks

        if not self.is_open:
            return False
        effects = self.effects
        entry = outbox_entry(name, new, may_note=effects.may_note, is_constrained=effects.is_constrained)
        effects.outbox.append((entry.partition, entry.tenant, entry.request))
        return True

    def pending_alarms(self) -> dict[str, ActorAlarm]:
        """Return the alarms that a commit would leave now."""
        merged = {**({} if self.effects.deletes else self.turn.alarms), **self.effects.alarms}
        return {name: alarm for name, alarm in merged.items() if alarm is not None}

    def delete(self) -> None:
        """Drop the state and the alarms so far. Whatever the method sets afterwards belongs to a fresh actor."""
        # imported late: a client never needs them
        from fdn.services.actors.construction import on_assignment
        from fdn.services.actors.state_parts import snapshot

        self.effects.deletes = True
        self.effects.state = b""
        self.effects.alarms.clear()
        self.has_new_state = False
        self.deleted_parts = snapshot(getattr(self.actor, "state", None)).values()
        if self._watch is None:
            self._watch = contextlib.ExitStack()
            self._watch.enter_context(on_assignment(self.actor, self._on_assignment))

    def _on_assignment(self, name: str, value: Any) -> Any:
        self.has_new_state |= name == "state"
        return value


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
        self._call: RunningCall | None = None  # `ActorInstance` sets it while a method runs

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
                Without a name, it replaces only an alarm with equal arguments.

        Raises:
            BadRequest: The method, an argument or the time is invalid, or an alarm without `name` would replace
                one with other arguments.
        """
        call, called = self._current_call("alarm"), _name_of(method)
        effects = call.effects
        if (declared := self._declared.methods.get(called)) is None:
            known = ", ".join(self._declared.methods)
            raise BadRequest(
                f"actor {self.name} has no public method {called!r}", hint=f"an alarm calls one of {known}"
            )
        if (after is None) == (at is None) or (at is not None and getattr(at, "tzinfo", None) is None):
            hint = 'pass after="5m", or at= a datetime with a time zone'
            raise BadRequest(f"alarm(after={after!r}, at={at!r})", hint=hint)
        refuse_months("after", after)
        due = at.timestamp() if at else effects.time() + to_seconds("after", after or 0.0)
        packed = declared.encode(args, {}, may_note=effects.may_note)[0]
        declared.decode(declared.name_arguments(packed, {}), is_stored=True)  # validate now, as when the alarm fires
        headers = dict(scope.headers) if (scope := get_scope()) is not None and scope.headers else None
        alarm = ActorAlarm(
            called,
            packed,
            max(due, math.nextafter(effects.now, math.inf)),  # its time tells it from an alarm that has fired
            headers=headers,
            is_constrained=effects.is_constrained,
            parameters=declared.parameter_list if args else "",
        )

        def displaces(earlier: ActorAlarm | None) -> bool:
            return earlier is not None and not (
                earlier.method == called and declared.is_called_by(earlier, args, packed)
            )

        if not name and displaces((pending := call.pending_alarms()).get(called)):
            if not call.turn.is_alarm:
                message = f"actor {self.name}/{self.key} has a pending alarm {called} with other arguments"
                raise BadRequest(
                    message, hint=f"pass name={called!r} to replace that alarm, or another name to keep both"
                )
            # No caller could learn of a refusal, and the running alarm would fail for ever.
            further = (f"{called}{_FURTHER}{number}" for number in itertools.count(2))
            name = next(it for it in further if not displaces(pending.get(it)))
        effects.alarms[name or called] = alarm

    def cancel_alarm(self, name: Callable[..., Any] | str) -> None:
        """Cancel the alarm with this name, or those that are named after this method. An unknown name is ignored."""
        call, name = self._current_call("cancel_alarm"), _name_of(name)
        pending = call.pending_alarms().items()
        further = [key for key, it in pending if it.method == name and key.startswith(name + _FURTHER)]
        call.effects.alarms |= dict.fromkeys((name, *further))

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
        from fdn.services.tasks.face.submission import read_call  # imported late: few actors submit tasks

        call = self._current_call("submit")
        options = {"id": id or None, "after": after, "at": at, "priority": priority, "kwargs": kwargs}
        given = {key: it for key, it in options.items() if it is not None}
        name, new = read_call(task, args, keywords | given, call.effects.time, call.effects.is_constrained)
        call.add_task(name, new)
        return new.id

    def delete(self) -> None:
        """Delete the actor's state and alarms when the call ends. The next call finds a fresh actor.

        A `state` that the method assigns afterwards, and an alarm that it sets afterwards, belong to that fresh actor.
        """
        self._current_call("delete").delete()

    def _current_call(self, method: str) -> RunningCall:
        """Return the running call, or raise if the method `method` cannot be used here."""
        if not self._declared.is_saved:
            hint = "annotate `state` in the class"
            raise ConfigError(f"{method}() needs saved state, and actor {self.name} has none", hint=hint)
        # A task left over from an earlier call stems from that call, so it cannot add effects to the running call.
        if self._call is None or call_var.get() is not self._call:
            hint = "call it in a method of the actor, not in its constructor or in a background task"
            raise BadRequest(f"{method}() of actor {self.name}/{self.key} is used outside a call", hint=hint)
        return self._call


def _name_of(method: Callable[..., Any] | str) -> str:
    return method if isinstance(method, str) else str(getattr(method, "__name__", method))
