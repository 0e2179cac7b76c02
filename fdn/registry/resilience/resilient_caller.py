"""Calls under a policy: limits, circuit breaker, retries and hedging around `Caller.call`.

If a service has no policy, or one that only selects the load balancing, `ResilientCaller.call` passes its calls on
unchanged. The layers apply in a fixed order, which `fdn.settings.policy` documents.

A stream passes the limits and the breaker, and is never repeated. A cast passes only the rate limit, and waits there.
"""

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from fdn.calls.caller import Caller
from fdn.calls.retry import Retry, was_not_begun
from fdn.calls.stream_calls import OpenCall
from fdn.errors import (
    DeadlineExceeded,
    Error,
    Overloaded,
    RemoteError,
    Unreachable,
    WorkerDied,
    is_outage,
    may_have_run,
    retry_needs_s,
)
from fdn.messages.observers import observe_instant
from fdn.messages.route_directory import CHOSEN, Route
from fdn.registry.balancing.load_balancer import LoadBalancer
from fdn.registry.balancing.pool import InstancePicker, InstanceStats
from fdn.registry.resilience.circuit_breaker import BreakerState
from fdn.registry.resilience.policy_state import PolicyState, SafeguardStats
from fdn.registry.routing_table import RegistryDirectory
from fdn.runtime.data.send_options import SendOptions
from fdn.runtime.diagnostics.facts import BreakerChanged, Fact
from fdn.runtime.membership.view import EMPTY_VIEW, View
from fdn.scopes.background import start_task
from fdn.scopes.context import scope_var
from fdn.settings.policy import Policy
from fdn.values.unfit_arguments import is_unfit

__all__ = ("ResilientCaller", "ServiceStats", "ServicesStats", "is_failure", "may_retry")

# No retries inside `Caller.call`: this module makes them itself.
_ONCE: Final = Retry(0)
_TARGETS_MAX: Final = 4096  # most cached pairs of target and policy
_MATCHES_MAX: Final = 64  # most cached pickers of one target
_SAFEGUARDS_MAX: Final = 1024
_PACE_S_MAX: Final = 1.0  # the longest pause between two looks of a waiting cast at the rate

# Makes one attempt, given its target, its timeout and its options.
type Attempt[T] = Callable[[str, float, SendOptions | None], Awaitable[T]]
# An error reply such as `NotFound` or `BadRequest` is not listed: it shows that the service works.
_FAILURES: Final = (DeadlineExceeded, Overloaded, RemoteError, Unreachable, WorkerDied)


@dataclass(frozen=True, slots=True)
class ServiceStats:
    """This node's view of a service that it calls."""

    instances: Mapping[str, InstanceStats]  # by node id; at most 64, failing and busy instances first
    policies: Mapping[str, SafeguardStats]  # counters for each configured or per-call policy


@dataclass(frozen=True, slots=True)
class ServicesStats:
    """Services that this node calls by a policy."""

    services: Mapping[str, ServiceStats]


class _GuardedTarget:
    """The cached policy state of one target. It is valid until the registry changes.

    Attributes:
        safeguard: The limits, breaker and counters of the policy.
        idempotent: Whether a call of the target may run twice.
        is_per_call: Whether the policy was passed for single calls, so that the directory does not know it.
        choices: For such a policy, the instance picker of each match expression.
    """

    __slots__ = ("choices", "idempotent", "is_per_call", "safeguard")

    def __init__(self, safeguard: PolicyState, idempotent: bool, is_per_call: bool) -> None:
        self.safeguard = safeguard
        self.idempotent = idempotent
        self.is_per_call = is_per_call
        self.choices: dict[str, InstancePicker] = {}


class _Call:
    """The state of one call, across all its attempts.

    Attributes:
        tried: The instance of each attempt, in order; an empty string if the target names its instance.
        node: The node of the last attempt; empty if the target names its instance.
        match: The match expression that an instance must satisfy.
        may_have_run: Whether any attempt may have been executed.
    """

    __slots__ = ("deadline_at", "guarded", "match", "may_have_run", "node", "options", "send", "target", "tried")

    def __init__(
        self, target: str, send: Attempt[Any], guarded: _GuardedTarget, deadline_at: float, options: SendOptions | None
    ) -> None:
        self.target = target
        self.send = send
        self.guarded = guarded
        self.may_have_run = False
        self.deadline_at = deadline_at
        self.options = None if options is None else options.without_match()
        self.match = "" if options is None else options.match
        self.tried: list[str] = []
        self.node = ""

    @property
    def is_refused(self) -> bool:
        """Whether an instance has refused the arguments."""
        return self.options is not None and bool(self.options.refused_by)


class ResilientCaller:
    """Makes calls under a `Policy`. All methods run on the user's loop."""

    def __init__(
        self,
        caller: Caller,
        balancing: LoadBalancer,
        directory: RegistryDirectory,
        timeout_s: float,
        loop: asyncio.AbstractEventLoop,
        publish: Callable[[Fact], None],
    ) -> None:
        self._caller = caller
        self._balancing = balancing
        self._directory = directory
        self._timeout_s = timeout_s
        self._loop = loop
        self._now = loop.time
        self._publish = publish
        self._view = EMPTY_VIEW
        self._members = 0  # live members; counted on demand
        # The registry's revision for which `_targets` is valid.
        self._revision = 0
        # By target and the fields of a per-call policy, if any. The value None means that calls pass unguarded.
        self._targets: dict[tuple[str, object], _GuardedTarget | None] = {}
        # By service and policy. Unlike `_targets`, these states outlive changes of the registry.
        self._safeguards: dict[tuple[str, Policy], PolicyState] = {}
        self._shared: dict[object, Any] = {}  # their limits and breakers

    def on_view(self, view: View) -> None:
        """Take a new view of the cluster, and drop the cached targets if the registry has changed."""
        self._view = view
        self._members = 0
        if self._directory.index.revision != self._revision:
            self._revision = self._directory.index.revision
            self._targets.clear()

    def call(
        self,
        target: str,
        payload: Any,
        timeout_s: float | None,
        decoder: "msgspec.msgpack.Decoder[Any]",
        retry: Retry | None,
        options: SendOptions | None = None,
        policy: Policy | None = None,
    ) -> Coroutine[Any, Any, Any]:
        """Call like `Caller.call`, under the given policy, or else under the service's configured one.

        Args:
            retry: Replaces the policy's `retries`. Passing it declares that the call may run twice.

        Raises:
            Overloaded: A limit of the policy is reached. Like the next error, it is raised when the result is awaited.
            Unreachable: The breaker is open.
            Error: Any error of `Caller.call`.
        """
        if (guarded := self._guard_of(target, policy)) is None:
            return self._caller.call(target, payload, timeout_s, decoder, retry, options)

        def send(to: str, limit_s: float, options: SendOptions | None) -> Awaitable[Any]:
            return self._caller.call(to, payload, limit_s, decoder, _ONCE, options)

        deadline_at = self._now() + (self._timeout_s if timeout_s is None else timeout_s)
        return self._guarded(_Call(target, send, guarded, deadline_at, options), retry)

    def guards(self, target: str, policy: Policy | None = None) -> bool:
        """Return whether more than the configured load balancing applies to a target. fdn's own requests are exempt."""
        return self._guard_of(target, policy) is not None and not target.startswith("fdn.")

    async def run[T](
        self,
        target: str,
        send: Attempt[T],
        timeout_s: float,
        retry: Retry | None,
        options: SendOptions | None,
        policy: Policy | None,
    ) -> T:
        """Act as `call`, but make each attempt with `send`."""
        if (guarded := self._guard_of(target, policy)) is None:
            return await send(target, timeout_s, options)
        reply: T = await self._guarded(_Call(target, send, guarded, self._now() + timeout_s, options), retry)
        return reply

    async def open(
        self,
        target: str,
        send: Callable[[str], Awaitable[OpenCall]],
        options: SendOptions | None,
        policy: Policy | None,
    ) -> OpenCall:
        """Open a streaming call, which counts as one call until it ends. Raise as `call` does.

        Args:
            send: Opens the call, given the instance that `policy` has chosen, or "".
        """
        if (guarded := self._guard_of(target, policy)) is None or target.startswith("fdn."):
            return await send("")
        safeguard, began_at, chosen = guarded.safeguard, self._now(), ""
        if policy is not None and "@" not in target:
            match, key = ("", None) if options is None else (options.match, options.key)
            if key is None and not (options and options.refused_by):
                chosen = self._choice(target, match, guarded, self._caller.route(target, options)).next()
        safeguard.enter(self._count_members(), began_at, 0 if options is None else options.priority)
        with contextlib.ExitStack() as undo:
            undo.callback(safeguard.leave, was_attempted=False)
            generations = [safeguard.admit(began_at)]

            def report(error: BaseException | None) -> None:
                """Tell the breaker of the first item or the end, whichever comes first."""
                if generations:
                    now = self._now()
                    safeguard.report(generations.pop(), None, False if error is None else _outcome_of(error), now)

            undo.push(lambda kind, error, traceback: report(error))
            opened = await send(chosen)
            undo.pop_all()
        former_end = opened.on_end

        def on_end(error: BaseException | None) -> None:
            report(error)
            safeguard.leave()
            safeguard.n_failed += isinstance(error, Error)
            if former_end is not None:
                former_end(error)

        opened.on_end = on_end
        if opened.received.ended:
            opened.report_end(opened.received.failure)
        elif opened.received.items_received:
            report(None)
        else:
            opened.first_reply = opened.first_reply or self._loop.create_future()
            opened.first_reply.add_done_callback(lambda it: None if it.cancelled() else report(it.exception()))
        return opened

    def has_rate(self, target: str) -> bool:
        """Return whether casts to a target may have to wait for a rate limit."""
        return (guarded := self._guard_of(target, None)) is not None and bool(guarded.safeguard.policy.rate_max)

    def pace(self, target: str, refuses: bool, is_urgent: Callable[[], bool] = bool) -> Awaitable[None] | None:
        """Count a cast against its service's rate. Return None, or a wait for the cast's turn, which counts it.

        The wait raises `Overloaded` if `refuses`, and `DeadlineExceeded` at the current scope's deadline. It ends
        early once `is_urgent` returns True.
        """
        if (guarded := self._guard_of(target, None)) is None or target.startswith("fdn."):
            return None
        rate = guarded.safeguard.rate
        if not rate.waiting and rate.take(self._count_members(), self._now()):
            return None
        return self._wait_for_rate(guarded.safeguard, refuses, is_urgent)

    async def _wait_for_rate(self, safeguard: PolicyState, refuses: bool, is_urgent: Callable[[], bool]) -> None:
        if refuses:
            raise safeguard.above_rate(self._count_members())
        rate, scope = safeguard.rate, scope_var.get()
        rate.waiting += 1
        try:
            async with asyncio.timeout_at(scope.deadline_at or None if scope else None), rate.turn:
                while not rate.take(self._count_members(), self._now()) and not is_urgent():
                    await self._caller.sleep(min(rate.interval_s(self._count_members()) / 4, _PACE_S_MAX))
        except TimeoutError:
            raise DeadlineExceeded(
                f"a cast to {safeguard.service} has waited for its rate_max until the deadline",
                hint="nothing was sent; cast more slowly, or raise rate_max of its policy",
            ) from None
        finally:
            rate.waiting -= 1

    def stats(self) -> ServicesStats:
        """Return the counters of each service that has a policy."""
        now = self._now()
        by_service: dict[str, dict[str, SafeguardStats]] = {service: {} for service in self._balancing.pools}
        for (service, policy), safeguard in self._safeguards.items():
            by_service.setdefault(service, {})[str(policy)] = safeguard.stats()
        return ServicesStats(
            {
                service: ServiceStats(
                    {one.node: one for one in pool.stats(now)} if pool is not None else {}, by_service[service]
                )
                for service in sorted(by_service)
                for pool in (self._balancing.pools.get(service),)
            }
        )

    # -- one call

    async def _guarded(self, call: _Call, retry: Retry | None) -> Any:
        """Run a call within the policy's concurrency and rate limits, and within the current scope's deadline."""
        safeguard = call.guarded.safeguard
        scope = scope_var.get()
        if scope is not None and scope.deadline_at:
            call.deadline_at = min(call.deadline_at, scope.deadline_at)
        try:
            safeguard.enter(self._count_members(), self._now(), 0 if call.options is None else call.options.priority)
            try:
                return await self._with_retries(call, retry)
            finally:
                safeguard.leave(was_attempted=bool(call.tried))
        except Error as error:
            safeguard.n_failed += 1
            observer = self._caller.recorder.combined_with(self._caller.observer)
            if not call.tried and observer is not None:  # the policy refused it before any attempt
                observe_instant(observer, "call.out", call.target, None, "", error)
            if call.may_have_run:
                # marks the error, because one of the attempts may have been executed
                may_have_run(error)
            raise

    def _count_members(self) -> int:
        if not self._members:
            self._members = max(1, sum(member.status == "alive" for member in self._view.members.values()))
        return self._members

    async def _with_retries(self, call: _Call, retry: Retry | None) -> Any:
        """Retry until there is a reply, or no further attempt is allowed.

        If a request never reached its instance, or the instance has refused its arguments, another instance gets it at
        once, and no retry is counted. Any other error is retried only if all of these hold:

        1. A retry is left.
        2. `may_retry` accepts the error. An attempt that may have run needs `may_run_twice`.
        3. The backoff, and the time that the error says a retry needs, end before the deadline.
        4. The rate limit and the retry budget grant it. An attempt that this node abandoned because its target became
           suspect needs no budget.
        """
        safeguard, policy = call.guarded.safeguard, call.guarded.safeguard.policy
        # The arguments are the number of retries, the initial backoff, and the longest backoff in seconds.
        tries = retry or Retry(policy.retries, policy.retry_pause_s, max(1.0, policy.retry_pause_s))
        may_run_twice = call.guarded.idempotent or retry is not None
        failed_attempts = 0
        while True:
            before, options = len(call.tried), call.options
            try:
                hedge_after_s = safeguard.hedge_after_s(self._now()) if call.guarded.idempotent else 0.0
                has_retry = may_run_twice and failed_attempts < tries.retries
                if hedge_after_s:
                    return await self._hedged(call, hedge_after_s, has_retry)
                return await self._attempt(call, has_retry)
            except Error as error:
                now = self._now()
                if call.options is not options and is_unfit(error, call.target):
                    continue
                if not error.node and len(call.tried) > before and was_not_begun(error, "") and self._has_untried(call):
                    continue
                if call.node and self._caller.is_replaced(error, call.target, call.node, call.tried, _routing(call)):
                    continue
                failed_attempts += 1
                # `tries.retries` is the number of retries after the first attempt.
                if failed_attempts > tries.retries or not may_retry(error, call.node, may_run_twice):
                    raise
                backoff_s = tries.pause(failed_attempts, self._caller.rng)
                if now + backoff_s + retry_needs_s(error) >= call.deadline_at:
                    raise
                is_abandoned = bool(error.facts.get("abandoned")) and not error.node
                if not safeguard.take_retry(self._count_members(), now, is_free=is_abandoned):
                    raise
            safeguard.n_retried += 1
            self._caller.recorder.tables["call.out"][call.target].retries += 1
            if backoff_s:
                await self._caller.sleep(backoff_s)

    async def _attempt(self, call: _Call, has_retry: bool) -> Any:
        """Make one attempt at one instance. With `has_retry`, it is abandoned when its node becomes suspect."""
        safeguard = call.guarded.safeguard
        began_at = self._now()
        left_s = call.deadline_at - began_at
        if left_s <= 0:
            raise DeadlineExceeded(f"the deadline had passed before {call.target} was asked", hint="allow more time")
        generation = safeguard.admit(began_at)
        limit_s = min(left_s, safeguard.policy.try_timeout_s or left_s)
        is_dropped = False
        failed: bool | None = None
        target = ""
        try:
            target = self._next(call)
            with self._watched(call) if has_retry else contextlib.nullcontext():
                reply = await call.send(target, limit_s, call.options)
            failed = False
            return reply
        except Error as error:
            if is_unfit(error, target):
                if "@" not in call.target:
                    chosen = target.partition(CHOSEN)[2]
                    call.options = self._caller.after_refusal(error, call.target, chosen, call.options) or call.options
                raise  # it says nothing about the service's health
            call.may_have_run = call.may_have_run or not error.retryable
            failed = _outcome_of(error)
            is_dropped = isinstance(error, DeadlineExceeded | Overloaded)
            raise
        finally:
            now = self._now()
            safeguard.report(generation, now - began_at, failed, now)
            if is_dropped or failed is False:
                safeguard.adapt(now - began_at, limit_s, now, is_dropped=is_dropped)

    async def _hedged(self, call: _Call, after_s: float, has_retry: bool) -> Any:
        """Make one attempt, and another at a second instance after `after_s`. The first success wins."""
        safeguard = call.guarded.safeguard
        first = start_task(self._attempt(call, has_retry), self._loop)
        tries = {first}
        try:
            await asyncio.wait(tries, timeout=after_s)
            if (
                not first.done()
                and self._has_untried(call)
                and safeguard.take_hedge(self._count_members(), self._now())
            ):
                safeguard.n_hedged += 1
                tries.add(second := start_task(self._attempt(call, has_retry), self._loop))
                second.add_done_callback(lambda _: safeguard.leave())
            waiting = tries
            while waiting:
                done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                for one in done:
                    if not one.cancelled() and one.exception() is None:
                        safeguard.n_won += one is not first
                        return one.result()
            return first.result()  # raises the first attempt's error
        finally:
            for one in tries:
                one.cancel()
                one.add_done_callback(_forget)

    def _watched(self, call: _Call) -> contextlib.AbstractContextManager[object]:
        """Return a context that abandons the latest attempt if its node becomes suspect."""
        node = call.node or self._route(call).only
        return self._caller.attempts.begin(node, call.target, _routing(call))

    def _next(self, call: _Call) -> str:
        """Choose the instance for the next attempt, and return it as `target@@instance`."""
        if "@" in call.target:
            call.tried.append("")
            return call.target
        route = self._route(call)
        is_own = call.guarded.is_per_call and not call.is_refused
        choice = self._choice(call.target, call.match, call.guarded, route) if is_own else None
        key = None if call.options is None else call.options.key
        if choice is None:
            chosen = route.pick(call.tried, key)
        elif call.tried:
            chosen = choice.next_but(route.around(call.tried))
        else:
            # A picker's `of_key` returns None unless its policy is `hash`. The route's own hashing then decides.
            chosen = choice.next() if key is None else choice.of_key(key) or route.pick((), key)
        call.tried.append(chosen)
        call.node = route.node_of(chosen)
        return f"{call.target}{CHOSEN}{chosen}"

    def _choice(self, target: str, match: str, guarded: _GuardedTarget, route: Route) -> InstancePicker:
        """Return the cached instance picker of a per-call policy, for the call's match expression."""
        choices = guarded.choices
        choice = choices.get(match)
        if choice is None:
            if len(choices) >= _MATCHES_MAX:
                choices.clear()
            choice = self._balancing.picker_for_policy(target, route.instances, guarded.safeguard.policy)
            choices[match] = choice
        return choice

    def _route(self, call: _Call) -> Route:
        if call.is_refused:
            return self._caller.route(call.target, call.options)
        if call.match:
            return self._directory.route_matching(call.target, call.match)
        return self._directory.route(call.target)

    def _has_untried(self, call: _Call) -> bool:
        """Return whether there is an instance that this call has not tried yet."""
        if "@" in call.target:
            return False
        try:
            return any(it not in call.tried for it in self._route(call).instances)
        except Error:
            return False

    # -- the cache of targets

    def _guard_of(self, target: str, policy: Policy | None) -> _GuardedTarget | None:
        """Return a target's policy state, or None if its calls need no guarding."""
        if not isinstance(target, str):
            return None  # the send reports it
        key = target, None if policy is None else tuple(policy.stated().items())
        if key in self._targets:
            return self._targets[key]
        if len(self._targets) >= _TARGETS_MAX:
            self._targets.clear()
        name = target.partition("@")[0]
        if not (offered := self._directory.index.serving(name)):
            return None  # not cached, or every misspelt target would be
        configured = self._balancing.policy(name)
        effective = configured if policy is None else policy.over(configured)
        guarded: _GuardedTarget | None = None
        if effective is not None and (policy is not None or effective.guards):
            is_idempotent = all(name in instance.idempotent for instance in offered)
            guarded = _GuardedTarget(
                self._safeguard(offered[0].service, effective), is_idempotent, is_per_call=policy is not None
            )
        self._targets[key] = guarded
        return guarded

    def _safeguard(self, service: str, policy: Policy) -> PolicyState:
        safeguard = self._safeguards.get((service, policy))
        if safeguard is None:
            if len(self._safeguards) >= _SAFEGUARDS_MAX:
                self._forget_idle()
            on_breaker = functools.partial(self._on_breaker, service)
            safeguard = PolicyState(service, policy, self._now(), on_breaker, self._shared)
            self._safeguards[service, policy] = safeguard
        return safeguard

    def _forget_idle(self) -> None:
        """Forget the states of idle per-call policies. Their limits stay, unless those vary with each call too."""
        self._targets.clear()
        self._safeguards = {
            key: it
            for key, it in self._safeguards.items()
            if not it.is_idle or it.policy == self._balancing.policy(it.service)
        }
        if len(self._shared) >= _SAFEGUARDS_MAX:
            self._shared = {key: it for state in self._safeguards.values() for key, it in state.shared.items()}

    def _on_breaker(self, service: str, state: BreakerState, failed: int, tries: int) -> None:
        if state is not BreakerState.TRIAL:
            self._publish(BreakerChanged(self._now(), service, state.value, failed, tries))


def is_failure(error: BaseException) -> bool:
    """Return whether an error counts as a failure of the service, rather than of the caller."""
    return isinstance(error, _FAILURES)


def may_retry(error: Error, node: str, idempotent: bool) -> bool:
    """Return whether a retry could help, and cannot do harm.

    A `RemoteError` is the handler's own error, and would recur.

    Args:
        node: The node of the failed attempt; empty for any node.
        idempotent: Whether the call may run twice.
    """
    if "breaker" in error.facts and not error.node:
        return False  # the local breaker is open, and a retry would defeat it
    return was_not_begun(error, node) or (idempotent and is_outage(error))


def _outcome_of(error: BaseException) -> bool | None:
    """Return True for a failure of the service, False for another reply, and None for an error of this node."""
    return (is_failure(error) or (False if error.node else None)) if isinstance(error, Error) else None


def _routing(call: _Call) -> SendOptions | None:
    return SendOptions(match=call.match) if call.match else None


def _forget(task: "asyncio.Task[Any]") -> None:
    """Discard an attempt whose outcome is no longer wanted."""
    if not task.cancelled():
        task.exception()
