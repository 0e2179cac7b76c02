"""`TaskDefinition`: a function that `@app.task` has declared, with its validated options.

This module parses and checks every option, and computes the backoff between retries. The options that the partition's
leader enforces become a `QueuePolicy`. The other options apply on the node that runs the task.
"""

import contextlib
import dataclasses
import difflib
import functools
import inspect
import math
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.declarations import shared_tasks
from fdn.errors import BadRequest, ConfigError, Error
from fdn.services.tasks.face.celery_options import CELERY_HINTS
from fdn.services.tasks.face.retries import RetryRule
from fdn.services.tasks.records import HEADER, WHOLE_NAME, QueuePolicy
from fdn.services.tasks.schedules import first_due
from fdn.services.tasks.value_encoding import pack_value
from fdn.values import annotations
from fdn.values.arrays import plain_integer
from fdn.values.backoff import Backoff
from fdn.values.durations import Duration, read_seconds, refuse_months, to_seconds
from fdn.values.stored_arguments import outline_parameters
from fdn.values.units import parse_number
from fdn.values.unset_marks import without_marks
from fdn.workers.pool_limits import PoolLimits, pool_limits

if TYPE_CHECKING:
    from fdn.services.tasks.face.signature import TaskSignature

__all__ = (
    "TaskDefinition",
    "define_task",
    "definition_of",
    "is_limited_task",
    "parse_duration_option",
    "read_timing",
    "refuse_method",
    "refuse_unknown_options",
    "valid_priority",
    "valid_task_name",
)

_ATTRIBUTE: Final = "__fdn_task__"
_NAME: Final = re.compile(r"[\w-]+(\.[\w-]+)*")
_METHOD_HINT: Final = "declare a function or a @staticmethod, and pass it the data that it needs"
_NAME_CHARACTERS_MAX: Final = 200
_PRIORITY_MAX: Final = 1000
_PERIODS_S: Final = {"second": 1.0, "sec": 1.0, "minute": 60.0, "min": 60.0, "hour": 3600.0, "day": 86_400.0}


@dataclasses.dataclass(frozen=True)
class TaskDefinition:
    """A declared task. `App.task` describes the options.

    Attributes:
        limits: The options that the leader enforces, without those that depend on the signature. `policy` adds those.
        pool: The threads or worker processes, and the timeout of a run.
        soft_timeout_s: The time after which the function gets `fdn.SoftTimeout`; 0 for none.
        app: The name of the declaring app.
        limit_s: The time limit of a whole workflow; 0 for none.
        is_named: Whether the program has chosen `name`.
    """

    name: str
    function: Callable[..., Any]
    limits: QueuePolicy
    retries: int
    backoff_s: float
    backoff_max_s: float
    no_retry: tuple[type[BaseException], ...]
    slots: int | None
    pool: PoolLimits
    is_workflow: bool = False
    soft_timeout_s: float = 0.0
    app: str = ""
    limit_s: float = 0.0
    retry_on: tuple[type[BaseException], ...] = (BaseException,)
    is_named: bool = False

    @functools.cached_property
    def signature(self) -> "TaskSignature":
        """The function's signature. It is read at the first use, when all annotated classes exist."""
        from fdn.services.tasks.face.signature import TaskSignature

        return TaskSignature(self.name, self.function)

    @property
    def origin(self) -> str:
        """The function's qualified name, for messages."""
        module, place = self.function.__module__ or "", self.function.__qualname__
        if module == "__main__":
            module = PurePath(getattr(sys.modules[module], "__file__", None) or module).stem
        origin = f"{module}.{place}"
        # a factory function may define one task for each app
        return f"{origin} of the app {self.app!r}" if "<locals>" in place else origin

    @functools.cached_property
    def name_origin(self) -> str:
        """The origin that a submission states. A stub and a shared task belong to no app, and so have none."""
        if self.is_named or self.app in ("", shared_tasks.name):
            return ""
        from fdn.runner.origins import origin_of  # imported late: a submitter by name never needs it

        return origin_of(self.function, self.app)

    def __getstate__(self) -> dict[str, Any]:
        # A closure is pickled for a worker process with its attributes, and the signature's decoders cannot be pickled.
        return {key: value for key, value in vars(self).items() if key != "signature"}

    def attach(self) -> "TaskDefinition":
        """Attach this definition to its function, where `definition_of` finds it."""
        setattr(self.function, _ATTRIBUTE, self)
        return self

    def policy(self) -> QueuePolicy:
        """Return the options that the leader applies.

        Raises:
            ConfigError: An option does not fit the function's signature.
        """
        return self._policy

    @functools.cached_property
    def _policy(self) -> QueuePolicy:
        stored, limits = self.signature.stored.parameters, self.limits
        if limits.cron or limits.every_s:
            try:
                # A declared schedule submits its task without arguments.
                self.signature.bind((), {})
            except BadRequest as error:
                hint = "give each parameter of a scheduled task a default"
                raise ConfigError(error.message, hint=hint) from None
        if limits.per and limits.per not in stored and not _is_header(limits.per):
            raise _no_parameter(self.name, limits.per, list(stored))
        if limits.per in stored and (default := stored[limits.per].default) is not inspect.Parameter.empty:
            limits = msgspec.structs.replace(limits, per_default=pack_value(f"the default of {limits.per}", default))
        if self.is_workflow and limits.concurrency and not limits.per:
            limits = msgspec.structs.replace(limits, per=WHOLE_NAME)  # a waiting workflow keeps its key
        if missing := [it for it in limits.unique or () if it not in stored]:
            raise _no_parameter(self.name, missing[0], list(stored), "unique")
        defaults = []
        for key, it in stored.items():
            with contextlib.suppress(BadRequest):  # no submission can pass such a value
                if limits.unique is not None and it.default is not it.empty:
                    defaults.append((key, without_marks(pack_value(key, it.default))))
        positional = tuple(key for key, it in stored.items() if it.kind <= it.POSITIONAL_OR_KEYWORD)
        return msgspec.structs.replace(
            limits,
            parameters=positional,
            defaults=tuple(defaults),
            texts=self.signature.texts,
            takes=outline_parameters(self.signature.stored),
            shape=self.signature.shape(),
        )

    def retry_rule(self, errors: int) -> RetryRule:
        """Return the rule for the error of a run, given the number of earlier errors."""
        return RetryRule(errors < self.retries, self.retry_on, self.no_retry)

    def retry_backoff_s(self, errors: int) -> float:
        """Return the exponential backoff after a run that has raised, given the number of earlier errors."""
        return Backoff(self.backoff_s, self.backoff_max_s).delay_s(errors + 1)


def define_task(
    function: Callable[..., Any],
    *,
    name: str = "",
    retries: int = 0,
    backoff: Duration = "1s",
    backoff_max: Duration = "1h",
    retry_on: type[BaseException] | Sequence[type[BaseException]] | None = None,
    no_retry: type[BaseException] | Sequence[type[BaseException]] = (),
    timeout: Duration | None = None,
    priority: int = 0,
    concurrency: int | None = None,
    per: str | None = "",
    rate: str | float | None = None,
    keep: Duration = "1d",
    slots: int | None = None,
    threads: int = 0,
    processes: int | str = 0,
    memory: int | str | None = None,
    recycle_after: int | None = None,
    cron: str = "",
    timezone: str = "UTC",
    every: Duration | None = None,
    key_rate: str | float | None = None,
    ordered: bool = False,
    fair: bool = False,
    shared: str = "",
    unique: bool | str | Sequence[str] = False,
    debounce: Duration | None = None,
    expires: Duration | None = None,
    soft_timeout: Duration | None = None,
) -> TaskDefinition:
    """Check the options of `App.task`, and mark the function as that task.

    Raises:
        ConfigError: The function cannot be a task, or an option is invalid.
    """
    if not inspect.isfunction(function):
        hint = 'decorate a function, and pass options by keyword: @app.task(name="thumbnail")'
        raise ConfigError(f"App.task({function!r}): expected a function", hint=hint)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise ConfigError(f"task {function.__name__} is a generator", hint="return a list, or report progress")
    is_named = bool(name)
    name = valid_task_name(name or function.__name__, ConfigError)
    pool = pool_limits(f"task {name}", processes, threads, timeout, memory, recycle_after)
    for key, count in {"retries": retries, "concurrency": concurrency, "slots": slots}.items():
        # A limit may be None, and is at least 1. `retries` is at least 0. So `is_limit` also serves as the minimum.
        is_limit = key != "retries"
        if not (count is None and is_limit) and (type(count) is not int or count < is_limit):
            raise ConfigError(f"task {name} has {key}={count!r}", hint=f"expected a whole number, {is_limit:d} or more")
    per = "" if per is None else per
    skipped = _as_tuple(no_retry)
    chosen = _as_tuple(BaseException if retry_on is None else retry_on)
    has_lanes = key_rate is not None or ordered or fair
    soft_timeout_s = 0.0 if soft_timeout is None else _seconds("soft_timeout", soft_timeout, 0.001)
    # Each message maps to the condition under which it is raised.
    violations = {
        "per= needs concurrency=, key_rate=, ordered= or fair=": per and concurrency is None and not has_lanes,
        "key_rate=, ordered= and fair= need per=": has_lanes and not per,
        "ordered= runs one task of a key at a time, and excludes a higher concurrency=": ordered
        and (concurrency or 1) > 1,
        "shared= needs rate=, or concurrency= without per=": shared and rate is None and (per or not concurrency),
        "unique= takes True, or the names of parameters": not isinstance(unique, bool | str | list | tuple),
        "soft_timeout= must be shorter than timeout=": pool.timeout is not None and soft_timeout_s >= pool.timeout,
        "slots= excludes threads= and processes=, which set the number": slots and (threads or processes),
        "threads= is for a plain def": threads and inspect.iscoroutinefunction(function),
        "no_retry= takes exception classes": not all(map(_is_error_class, skipped)),
        "retry_on= takes exception classes": not all(map(_is_error_class, chosen)),
        "retry_on= needs retries=, whose default is 0": retry_on is not None and not retries,
    }
    if violation := next((text for text, is_found in violations.items() if is_found), None):
        raise ConfigError(f"task {name}: {violation}", hint="correct the options of @app.task")
    # The parameters and headers that `unique=` names. For True it is empty, which selects all parameters.
    keys = () if isinstance(unique, bool) or not unique else (unique,) if isinstance(unique, str) else tuple(unique)
    for option, key in [("per", per)] * bool(per) + [("unique", it) for it in keys]:
        if not _is_header(key) and key not in (parameters := annotations.signature(function).parameters):
            raise _no_parameter(name, key, list(parameters), option)
    rate_text, starts, period_s = _read_rate("rate", rate)
    key_rate_text, key_starts, key_period_s = _read_rate("key_rate", key_rate)
    limits = msgspec.structs.replace(
        read_timing(cron, timezone, every, f"task {name}"),
        concurrency=1 if ordered else concurrency or 0,
        per=per,
        rate=rate_text,
        rate_starts=starts,
        rate_period_s=period_s,
        keep_s=_seconds("keep", keep, 1.0),
        priority=valid_priority(priority, ConfigError),
        key_rate=key_rate_text,
        key_gap_s=key_starts and key_period_s / key_starts,
        is_ordered=bool(ordered),
        is_fair=bool(fair),
        shared=valid_task_name(shared, ConfigError) if shared else "",
        unique=tuple(it for it in keys if not _is_header(it)) if unique or debounce is not None else None,
        unique_headers=tuple(sorted(it.removeprefix(HEADER) for it in keys if _is_header(it))),
        debounce_s=None if debounce is None else _seconds("debounce", debounce, 0.0),
        expires_s=0.0 if expires is None else _seconds("expires", expires, 0.001),
    )
    return TaskDefinition(
        name=name,
        function=function,
        limits=limits,
        retries=retries,
        backoff_s=_seconds("backoff", backoff, 0.0),
        backoff_max_s=_seconds("backoff_max", backoff_max, 0.0),
        retry_on=chosen,
        no_retry=skipped,
        slots=slots,
        pool=pool,
        soft_timeout_s=soft_timeout_s,
        is_named=is_named,
    ).attach()


def refuse_unknown_options(owner: str, options: Iterable[str]) -> None:
    """Raise `ConfigError` for an option that `define_task` lacks."""
    # Every option is a keyword-only parameter with a default.
    known = list(define_task.__kwdefaults__ or ())
    if unknown := [it for it in options if it not in known]:
        near = difflib.get_close_matches(unknown[0], known, n=1)
        hint = f"did you mean {near[0]}=?" if near else f"it takes {', '.join(known)}"
        raise ConfigError(f"{owner} has no option {unknown[0]}=", hint=CELERY_HINTS.get(unknown[0], hint))


def refuse_method(function: Callable[..., Any]) -> None:
    """Raise `ConfigError` for a function in a class that takes an instance or a class, which no node could supply."""
    owner = function.__qualname__.rpartition(".")[0]
    first = next(iter(annotations.signature(function).parameters), "") if owner and owner[-1] != ">" else ""
    if first in ("self", "cls"):
        raise ConfigError(f"{function.__qualname__} is a method, and a task gets no {first}", hint=_METHOD_HINT)


def read_timing(cron: str, timezone: str, every: Duration | None, owner: str = "the schedule") -> QueuePolicy:
    """Return a policy that has only these times of a schedule.

    Raises:
        ConfigError: The times are invalid.
    """
    if cron and every is not None:
        raise ConfigError(f"{owner}: cron= and every= exclude each other", hint="pass one of the two")
    if timezone != "UTC" and not cron:
        raise ConfigError(f"{owner}: timezone= needs cron=", hint="a period has no zone")
    timing = QueuePolicy(
        cron=_plain_cron(cron) if cron else "",
        timezone=timezone,
        every_s=0.0 if every is None else _seconds("every", every, 0.01),
    )
    # Called only to validate the times; any date will do.
    first_due(timing, 1.8e9)
    return timing


def parse_duration_option(key: str, value: Duration, least_s: float) -> float:
    """Parse the duration option `key` of a submission, and return its seconds.

    Raises:
        BadRequest: The value is no duration, or is below `least_s`.
    """
    try:
        return _seconds(key, value, least_s)
    except ConfigError as error:
        raise BadRequest(error.message, hint=error.hint) from None


def definition_of(task: Callable[..., Any] | str) -> tuple[str, TaskDefinition | None]:
    """Return the name of a task, and its definition if the caller has the function.

    Raises:
        BadRequest: `task` is neither a declared function nor a valid name.
    """
    if isinstance(task, str):
        return valid_task_name(task.strip()), None
    if not isinstance(definition := getattr(task, _ATTRIBUTE, None), TaskDefinition):
        if isinstance(path := getattr(task, "module_path", None), str):
            raise BadRequest(f"{path} is a task of Django", hint="pass its name as text, as `fdn task stats` shows it")
        hint = "decorate the function with @app.task, and pass it without calling it; or pass the task's name"
        raise BadRequest(f"{getattr(task, '__qualname__', None) or repr(task)[:80]} is not a task", hint=hint)
    if inspect.ismethod(task):
        raise BadRequest(f"task {definition.name} is a bound method, whose object is not stored", hint=_METHOD_HINT)
    return definition.name, definition


def is_limited_task(function: Callable[..., Any]) -> bool:
    """Return whether a function is a task with a limit that a direct call would bypass."""
    if not isinstance(definition := getattr(function, _ATTRIBUTE, None), TaskDefinition):
        return False
    limits = definition.limits
    return bool(limits.concurrency or limits.rate or limits.key_rate) or limits.unique is not None


def valid_task_name(name: object, error: type[Error] = BadRequest) -> str:
    """Return `name` if a task may have it."""
    if not isinstance(name, str) or len(name) > _NAME_CHARACTERS_MAX or not _NAME.fullmatch(name):
        hint = f"use letters, digits, - and _, in parts joined by dots, at most {_NAME_CHARACTERS_MAX} characters"
        raise error(f"{name!r:.250} is not a task's name", hint=hint)
    return name


def valid_priority(priority: object, error: type[Error] = BadRequest) -> int:
    """Return `priority` if it is in range."""
    priority = plain_integer(priority)
    if not isinstance(priority, int) or abs(priority) > _PRIORITY_MAX:
        hint = f"expected a whole number from -{_PRIORITY_MAX} to {_PRIORITY_MAX}; a higher priority starts first"
        raise error(f"priority={priority!r}", hint=hint)
    return int(priority)


def _seconds(key: str, value: Duration, least_s: float) -> float:
    try:
        if key in ("keep", "every", "expires", "debounce"):
            refuse_months(key, value)
    except BadRequest as error:
        raise ConfigError(error.message) from None
    # A duration above 3e9 seconds, about 95 years, is shortened and not refused.
    seconds = min(to_seconds(key, value, error=ConfigError, longest=None, required=True), 3e9)
    if seconds < least_s:
        raise ConfigError(f"{key}={value!r}", hint=f"expected at least {least_s:g} s")
    return seconds


def _plain_cron(expression: str) -> str:
    from fdn.runtime.clocks.cron import plain_cron  # here, because few apps need what it imports

    return plain_cron(expression)


def _read_rate(key: str, rate: str | float | None) -> tuple[str, float, float]:
    """Return the text, the starts and the period of `50`, `"50/s"`, `"100 per minute"` or `"5/10m"`."""
    if rate is None:
        return "", 0.0, 1.0
    count, _, unit = re.sub(r"\s+per\s+", "/", str(rate).strip(), flags=re.IGNORECASE).partition("/")
    unit = unit.strip() or "s"
    try:
        starts = parse_number(count.strip())
        # A bare unit, such as "m", means "1m".
        period_s = _PERIODS_S.get(unit.lower().removesuffix("s")) or read_seconds("1" * unit[0].isalpha() + unit)
        if not (0 < starts < math.inf and 0 < period_s < math.inf):
            raise ValueError("expected more than 0")
    except ValueError as error:
        raise ConfigError(f"{key}={rate!r}: {error}", hint='such as "50/s", "100/m" or "5/10m"') from None
    if re.fullmatch(r"[\d\s.,]*M", unit):
        raise ConfigError(f"{key}={rate!r} is ambiguous", hint="write m for minutes, or 30d for a month")
    return rate.strip() if isinstance(rate, str) else f"{rate:g}/s", starts, period_s


def _as_tuple(classes: Any) -> tuple[Any, ...]:
    return tuple(classes) if isinstance(classes, list | tuple | set | frozenset) else (classes,)


def _is_error_class(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, BaseException)


def _is_header(key: object) -> bool:
    return isinstance(key, str) and key.startswith(HEADER) and key != HEADER


def _no_parameter(name: str, key: str, parameters: list[str], option: str = "per") -> ConfigError:
    hint = f"it takes {', '.join(parameters)}; for a header, write {HEADER}NAME"
    return ConfigError(f"task {name} has {option}={key!r}, and no such parameter", hint=hint)
