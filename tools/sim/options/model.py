"""A reference model of the manual's rules for task options in combination. It imports nothing of the product.

Where the manual leaves a choice, such as which key is served next, the model follows the product. It is notified of
each start, and raises `Difference` if a rule forbids that start, or if a task that could start stays idle.
"""

import dataclasses
import itertools
import math
from collections.abc import Iterable, Iterator
from typing import Any, Final

__all__ = ("ENDED", "Call", "Declared", "Difference", "Model", "Task")

ENDED: Final = ("succeeded", "failed", "cancelled")
_LATENCY_S: Final = 0.02
_BURST_S: Final = 0.12  # a rate may catch up on a tenth of a second
_DEBOUNCE_PAUSES_MAX: Final = 10


class Difference(Exception):
    """The product has done what the manual excludes."""


@dataclasses.dataclass(frozen=True)
class Declared:
    """The options of `@app.task` for the function `(key, version)`. A rate is the seconds between two starts."""

    slots: int = 100
    priority: int = 0
    retries: int = 0
    backoff: float = 1.0
    keep: float = 86_400.0
    concurrency: int = 0
    rate: float = 0.0
    shared: str = ""
    per: str = ""  # "key" or "tenant"
    key_rate: float = 0.0
    ordered: bool = False
    fair: bool = False
    unique: tuple[str, ...] | None = None  # the parts of the key, of "key", "version" and the header "tenant"
    debounce: float | None = None
    expires: float | None = None
    every: float = 0.0

    def key_parts(self, *, of_all_arguments: bool) -> list[str]:
        """Return the parts of a derived unique key."""
        parts = set(self.unique or ())
        return sorted(parts | {"key", "version"} if of_all_arguments or not parts - {"tenant"} else parts)


@dataclasses.dataclass(frozen=True)
class Call:
    """A function's input: two arguments, and one header."""

    key: Any = None
    version: int = 0
    tenant: str = ""

    def identity(self, parts: Iterable[str]) -> list[tuple[str, type, Any]]:
        return [(part, type(getattr(self, part)), getattr(self, part)) for part in parts]

    def has_arguments_of(self, other: "Call") -> bool:
        return self.identity(("key", "version")) == other.identity(("key", "version"))


@dataclasses.dataclass(eq=False)
class Task:
    """A stored task. `place` orders the tasks that are ready, and `number` counts the submissions."""

    name: str
    id: str
    call: Call
    first_call: Call
    number: int
    priority: int
    unique_key: object
    debounced_as: int  # the number of the latest debounced submission, or 0
    expires_at: float
    submitted_at: float
    state: str = "new"
    entered_at: float = 0.0
    due_at: float = 0.0
    place: tuple[float, int] = (0.0, 0)
    was_held_up: bool = False
    errors: int = 0
    paused_until: float = 0.0  # by `RetryAfter`
    has_begun: bool = False
    holds_key: bool = False
    schedule: str = ""
    is_queued: bool = False  # a retried run that waits for another run of its schedule
    retried_at: float = -math.inf  # by a retry of many
    given: dict[str, Any] = dataclasses.field(default_factory=dict)  # the first submission's own options
    declared: Declared = Declared()  # at that time

    @property
    def is_fixed(self) -> bool:
        """Whether the task keeps its arguments: it runs, or it is a stored schedule's task that has not failed."""
        return self.state == "running" or (
            "@" in self.id and not self.id.startswith(f"{self.name}@") and not self.errors
        )


@dataclasses.dataclass
class _Schedule:
    period: float
    call: Call
    due_at: float
    is_held_up: bool = False


@dataclasses.dataclass
class _Name:
    options: Declared
    tasks: dict[str, Task] = dataclasses.field(default_factory=dict)
    unfinished: list[Task] = dataclasses.field(default_factory=list)  # in the order of each unique key's queue
    merged: dict[str, tuple[Task, dict[str, Any]]] = dataclasses.field(default_factory=dict)  # with its own fields
    schedules: dict[str, _Schedule] = dataclasses.field(default_factory=dict)
    last_runs: dict[str, Task] = dataclasses.field(default_factory=dict)  # by schedule
    starts: list[tuple[float, Any]] = dataclasses.field(default_factory=list)  # the time and the key of each
    passed_over: list[tuple[Any, Any]] = dataclasses.field(default_factory=list)  # a key, and one that had its turn
    stopped: _Schedule | None = None  # the declared schedule that has stopped last
    changed_at: float = 0.0
    is_paused: bool = False

    def having(self, state: str) -> list[Task]:
        return [it for it in self.unfinished if it.state == state]

    def known(self, id: str) -> Task | None:
        """Return the task with an id, or the stored task into which it has merged, as that submission saw it."""
        twin, own = self.merged.get(id, (None, {}))
        is_merged = twin is not None and id not in self.tasks and self.tasks.get(twin.id) is twin
        return dataclasses.replace(twin, **own) if twin and is_merged else self.tasks.get(id)

    def key_of(self, task: Task) -> Any:
        """An absent header is None, like the default of `key`."""
        return task.call.key if self.options.per == "key" else task.call.tenant or None


class Model:
    """The tasks of a cluster with one worker. Call `advance` before each other method."""

    def __init__(self, now: float) -> None:
        self.now = now
        self.names: dict[str, _Name] = {}
        self.has_worker = False
        self._shared_start_at = -math.inf
        self._numbers = itertools.count(1)
        self._resumed = (-math.inf, 0)  # the place of the last task that another task has held up
        self._joined_at = -math.inf  # when a name last joined the shared limit

    # --- time

    def advance(self, now: float) -> None:
        """Let delays, expiries, schedules and `keep` fall due, in the order of their times."""
        while (due := min(self._timers(), key=lambda it: it[:2], default=None)) and due[0] <= now:
            at, _, act, subject = due
            self.now = max(self.now, at)
            act(*subject)
        self.now = max(self.now, now)

    def resume(self, now: float) -> None:
        """End an outage of the whole cluster. All that fell due meanwhile happens now."""
        self.now = now
        self.advance(now)

    def _timers(self) -> Iterator[tuple[float, tuple[int, int], Any, tuple[Any, ...]]]:
        for title, name in self.names.items():
            for task in name.tasks.values():
                if task.state in ENDED:
                    yield task.entered_at + name.options.keep, (0, 0), name.tasks.pop, (task.id,)
                elif task.state != "running":
                    if task.expires_at < math.inf:
                        yield task.expires_at, (1, task.number), self._end, (task, "cancelled")
                    is_first = not task.is_queued and self._line(name, task.unique_key)[:1] in ([], [task])
                    if task.state == "scheduled" and is_first:
                        yield task.due_at, (2, task.place[1]), self._make_ready, (task,)
            for id, schedule in name.schedules.items():
                if not schedule.is_held_up or name.last_runs[id].state in ENDED:
                    yield schedule.due_at, (3, 0), self._fire, (title, id, schedule)

    def _fire(self, title: str, id: str, schedule: _Schedule) -> None:
        """Submit one task for all due runs. A task that was ready then, and can still begin, stands for them."""
        last_runs = self.names[title].last_runs
        last = last_runs.get(id)
        if last is None or last.state in ENDED:
            options = self.names[title].options
            life_s = (options.debounce or 0.0) + (options.expires or math.inf)
            latest_at = self.now - (self.now - schedule.due_at) % schedule.period
            named_at = schedule.due_at if self.now < schedule.due_at + life_s else latest_at
            stored = self.submit(title, f"{id}@{int(named_at)}", schedule.call, scheduled_at=latest_at)
            task = last_runs[id] = self.names[title].tasks[stored]
            task.schedule = id
            task.was_held_up = schedule.is_held_up or schedule.due_at < self.now
        elif (
            last.state != "waiting"
            or last.has_begun
            or last.entered_at > schedule.due_at
            or last.expires_at <= self.now
        ):
            schedule.is_held_up = True
            return
        schedule.is_held_up = False
        while schedule.due_at <= self.now:
            schedule.due_at += schedule.period

    # --- submissions and operator's commands

    def refusals(self, title: str, id: str, call: Call, given: dict[str, Any]) -> set[str]:
        """Return the possible answers to a submission that stores nothing: its id, or the name of an error.

        An empty set means that it takes effect. `given` has the options of `submit`.
        """
        options, known = self.names[title].options, self.names[title].known(id)
        unfit = (
            {"BadRequest"} if options.ordered and given.get("priority", options.priority) != options.priority else set()
        )
        if known is None:
            return unfit
        is_repeated = any((call.key, call.version) == (it.key, it.version) for it in (known.call, known.first_call))
        is_cancelled = known.state == "cancelled" and known.entered_at < known.expires_at
        if not is_repeated or call.tenant != known.call.tenant or is_cancelled or self._moves_start(known, given):
            return unfit | {"Conflict"}
        answers = {known.id}
        for option in given.keys() - {"after", "at"}:
            if option == "expires" and self._follows_clock(
                known, abs(given[option] - known.given.get(option, math.inf))
            ):
                continue
            values = [getattr(it, option) for it in (options, known.declared)]
            if option == "unique":  # a debounced submission has a key
                values = [
                    it.unique is not None or it.debounce is not None or "debounce" in own
                    for it, own in ((options, given), (known.declared, known.given))
                ]
            if given[option] not in (values[0], known.given.get(option)):
                may_be_stated = given[option] == values[1] or (option == "expires" and values[1] is not None)
                if not may_be_stated or option in known.given:
                    return unfit | {"Conflict"}
                answers.add("Conflict")  # only a submitter with the function has stated the former declared value
        return unfit | answers

    def _follows_clock(self, known: Task, moved_s: float) -> bool:
        """Return whether an option has moved by the time since the first submission, within 5 s."""
        return moved_s >= 0 and abs(moved_s - (self.now - known.submitted_at)) < 5

    def _moves_start(self, known: Task, given: dict[str, Any]) -> bool:
        def start_of(options: dict[str, Any], submitted_at: float) -> float:
            return max(self.now, submitted_at + options.get("after", 0.0), options.get("at", 0.0))

        if self._follows_clock(known, given.get("at", 0.0) - known.given.get("at", math.inf)):
            return False
        is_changed = any(abs(given.get(it, 0.0) - known.given.get(it, 0.0)) >= 1 for it in ("after", "at"))
        return is_changed and abs(start_of(given, self.now) - start_of(known.given, known.submitted_at)) >= 1 - 1e-6

    def submit(
        self,
        title: str,
        id: str,
        call: Call,
        *,
        scheduled_at: float = 0.0,
        parent: str = "",
        **given: Any,
    ) -> str:
        """Store or merge a submission that has no `refusals`, and return the id of the task that stands for it.

        A schedule's task never merges, and its expiry counts from `scheduled_at`, the latest run that it stands for.
        `parent` is the running task that makes the submission.
        """
        name = self.names[title]
        options = name.options
        if known := name.known(id):
            return known.id
        start_at = given.get("at", self.now + given.get("after", 0.0))
        priority, unique = given.get("priority", options.priority), given.get("unique", False)
        debounce, expires = given.get("debounce", options.debounce), given.get("expires", options.expires)
        has_key = unique or options.unique is not None or debounce is not None
        parts = options.key_parts(of_all_arguments=unique is True)
        key = unique if isinstance(unique, str) else has_key and call.identity(parts)
        due_at = max(start_at, self.now + (debounce or 0.0))
        first_due_at = scheduled_at + (debounce or 0.0) if scheduled_at else due_at
        expires_at = math.inf if expires is None else first_due_at + expires
        line = [it for it in self._line(name, key) if it.call.tenant == call.tenant]
        if line and line[-1].has_begun and debounce is None:
            is_later = line[-1].state == "running" and start_at > self.now
            line = [] if is_later or not any(map(call.has_arguments_of, (line[-1].call, line[-1].first_call))) else line
        if not scheduled_at and line and line[-1].id != parent and (debounce is None or not line[-1].is_fixed):
            twin = line[-1]
            name.merged[id] = twin, {"first_call": call, "given": given, "declared": options, "submitted_at": self.now}
            twin.expires_at = max(twin.expires_at, expires_at)
            if debounce is not None:
                self._replace(twin, call, start_at, debounce)
            elif twin.state == "scheduled" and max(start_at, twin.paused_until) < twin.due_at:
                self._delay(twin, max(start_at, twin.paused_until))
                self._overtake(twin)
            if priority > twin.priority and not options.ordered:
                self._leave_queue(twin)
                twin.priority = priority
            return twin.id
        task = name.tasks[id] = Task(
            name=title,
            id=id,
            call=call,
            first_call=call,
            number=next(self._numbers),
            priority=priority,
            unique_key=key,
            debounced_as=0 if debounce is None else next(self._numbers),
            expires_at=expires_at,
            submitted_at=self.now,
            given=given,
            declared=options,
        )
        name.unfinished.append(task)
        self._delay(task, due_at)
        if not scheduled_at:
            self._overtake(task)
        self._drop_stale_retry(task)
        return id

    def _overtake(self, task: Task) -> None:
        """A task passes the delayed tasks of its key that start later, unless one of the two is debounced."""
        unfinished, line = self.names[task.name].unfinished, self._line(self.names[task.name], task.unique_key)
        for other in reversed(line[: line.index(task)]) if line and not task.debounced_as else ():
            if other.has_begun or other.debounced_as or other.due_at <= max(task.due_at, self.now + _LATENCY_S / 2):
                break
            unfinished.remove(task)
            unfinished.insert(unfinished.index(other), task)

    def _replace(self, task: Task, call: Call, start_at: float, debounce: float) -> None:
        self._leave_queue(task)  # under its former key
        unfinished = self.names[task.name].unfinished
        if self._line(self.names[task.name], task.unique_key)[-1] is not task:  # the newest arguments run last
            unfinished.append(unfinished.pop(unfinished.index(task)))
        task.errors = 0
        task.holds_key = False
        task.call = call
        task.debounced_as = next(self._numbers)
        latest = task.submitted_at + _DEBOUNCE_PAUSES_MAX * debounce
        pause_end = task.paused_until if task.paused_until < task.expires_at else 0.0
        self._delay(task, max(start_at, self.now, pause_end, min(self.now + debounce, latest)))
        self._drop_stale_retry(task)

    def _drop_stale_retry(self, task: Task) -> None:
        """A retry with older arguments does not hold a debounced submission up. The later expiry holds."""
        first, *later = self._line(self.names[task.name], task.unique_key) or [task]
        later = [it for it in later if it.call.tenant == first.call.tenant]
        newer = [it for it in later if it.debounced_as > max(first.number, first.debounced_as)]
        if newer and first.errors and first.state != "running":
            newer[-1].expires_at = max(newer[-1].expires_at, first.expires_at)
            if first.paused_until > self.now:
                newer[-1].paused_until = first.paused_until
                if first.paused_until < newer[-1].expires_at:
                    newer[-1].due_at = max(newer[-1].due_at, first.paused_until)
            self._end(first, "cancelled")

    def cancel(self, name: str, id: str) -> bool:
        task = self.names[name].tasks[id]
        if task.state in ENDED:
            return False
        self._end(task, "cancelled")
        return True

    def retry(self, name: str, id: str) -> bool:
        task = self.names[name].tasks[id]
        if task.state not in ("failed", "cancelled", "scheduled"):
            return False
        if task.state in ENDED:
            self.names[name].unfinished.append(task)
            task.expires_at = math.inf
            task.unique_key = task.unique_key or self._declared_key(task, self.names[name].options)
            if task.schedule:
                last = self.names[name].last_runs.get(task.schedule, task)
                task.is_queued = last.state not in ENDED
                self.names[name].last_runs[task.schedule] = last if task.is_queued else task
        task.errors = 0
        task.paused_until = 0.0
        self._delay(task, self.now)
        return True

    def cancel_all(self, name: str, state: str) -> int:
        return sum(self.cancel(name, it.id) for it in self.names[name].having(state))

    def retry_all(self, name: str, state: str, group: str = "") -> int:
        chosen = [it for it in self.names[name].tasks.values() if it.state == state and it.id.startswith(group)]
        chosen = [it for it in chosen if group or state not in ENDED or it.expires_at > self.now]
        for task in chosen:
            task.retried_at = self.now
        return sum(self.retry(name, it.id) for it in sorted(chosen, key=lambda it: it.number))

    def pause(self, name: str, is_paused: bool) -> bool:
        is_change = self.names[name].is_paused != is_paused
        self.names[name].is_paused = is_paused
        return is_change

    def schedule(self, name: str, id: str, period: float, call: Call) -> None:
        schedules = self.names[name].schedules
        known = schedules.get(id)
        keeps_due = known is not None and (known.period == period or known.due_at <= self.now)
        due_at = known.due_at if known and keeps_due else self.now + period
        schedules[id] = _Schedule(period, call, due_at, bool(known and known.is_held_up and keeps_due))

    def unschedule(self, name: str, id: str) -> bool:
        was_stored = self.names[name].schedules.pop(id, None) is not None
        self._forget_ended_runs(self.names[name])
        return was_stored

    def _forget_ended_runs(self, name: _Name) -> None:
        """A deleted stored schedule is linked to its last task until that task ends."""
        for id, task in [*name.last_runs.items()]:
            if id not in name.schedules and id != task.name and task.state in ENDED:
                del name.last_runs[id]

    def forget(self, name: str) -> bool:
        """Delete a name with its schedules' waiting tasks. Return False if that is a conflict."""
        last_runs = self.names[name].last_runs.values()
        if self.has_worker or any(it.state == "running" or it not in last_runs for it in self.names[name].unfinished):
            return False
        self.names[name] = _Name(Declared())
        return True

    # --- the worker

    def declare(self, title: str, options: Declared, default: Call) -> None:
        """Take the options of a worker that has started. `default` is a call without arguments."""
        name = self.names.setdefault(title, _Name(options))
        if name.options != options:
            name.changed_at = self.now
        if options.shared and not name.options.shared:
            self._joined_at = self.now
        for task in name.unfinished:
            task.holds_key &= options.ordered
        self._rekey(name, options)
        name.options = options
        name.passed_over.clear()
        self.has_worker = True
        if options.every:
            stopped, name.stopped = name.stopped, None
            if stopped and stopped.period == options.every and self.now < stopped.due_at + stopped.period:
                name.schedules[title] = stopped
                stopped.is_held_up = False
            self.schedule(title, title, options.every, default)
        else:
            name.stopped = name.schedules.get(title, name.stopped)
            self.unschedule(title, title)

    def rivals(self, title: str, options: Declared) -> list[str]:
        """Return the tasks that have begun, and would get the key of another such task. Either may keep its key."""
        name = self.names[title]
        begun = self._begun(name)
        keys = [self._key_under(name, it, options) for it in begun]
        return [it.id for at, it in enumerate(begun) if keys[at] and keys[at] in keys[:at]]

    def _begun(self, name: _Name) -> list[Task]:
        firsts = [it for it in name.unfinished if self._line(name, it.unique_key)[:1] in ([], [it])]
        return [it for it in firsts if it.has_begun and not it.is_queued]

    def _key_under(self, name: _Name, task: Task, new: Declared) -> object:
        old = name.options
        if task.is_queued:
            return task.unique_key
        if not task.unique_key:
            return self._declared_key(task, new)
        for of_all in (False, True) if old.unique is not None or old.debounce is not None else (True,):
            if task.unique_key == task.call.identity(old.key_parts(of_all_arguments=of_all)):
                return task.call.identity(new.key_parts(of_all_arguments=of_all))
        return task.unique_key

    def _declared_key(self, task: Task, options: Declared) -> object:
        has_key = options.unique is not None or options.debounce is not None
        return task.call.identity(options.key_parts(of_all_arguments=False)) if has_key else task.unique_key

    def _rekey(self, name: _Name, new: Declared) -> None:
        """Derive the keys anew. A queue that gains tasks is sorted by start, behind a first task that has begun."""
        begun = self._begun(name)
        moved = [(it, key) for it in name.unfinished if (key := self._key_under(name, it, new)) != it.unique_key]
        for task, key in moved:
            task.unique_key = key
        for _, key in moved:
            line = self._line(name, key)
            line.sort(key=lambda it: (it not in begun, max(it.due_at, self.now), it.debounced_as or it.number))
            name.unfinished = [it for it in name.unfinished if it not in line] + line
            for task in line[1:]:
                if task.state == "waiting":
                    self._delay(task, task.place[0])

    def lose_worker(self) -> None:
        """Let the running tasks wait again, in their places. That uses no retry."""
        self.has_worker = False
        for name in self.names.values():
            for task in name.having("running"):
                task.state = "waiting"
                task.entered_at = task.place[0]

    def start(self, title: str, id: str, call: Call) -> None:
        name = self.names[title]
        task = name.tasks.get(id)
        if task is None or task.state != "waiting":
            raise Difference(f"{title} {id} starts, but is {task.state if task else 'not stored'}")
        if not call.has_arguments_of(task.call) or call.tenant != task.call.tenant:
            raise Difference(f"{title} {id} starts with {call!r:.200}, not with {task.call!r:.200}")
        if limit := self._limit(task, is_certain=True):
            raise Difference(f"{title} {id} starts against {limit}")
        options = name.options
        others = [it for it in name.having("waiting") if it is not task and not self._limit(it, is_certain=False)]
        if self.now < task.retried_at + _LATENCY_S:  # a retry of many makes its tasks ready in their order
            others = [it for it in others if it.retried_at != task.retried_at or it.number < task.number]
        takes_turns = options.fair or options.ordered or options.key_rate
        for other in others:
            if (not takes_turns or name.key_of(other) == name.key_of(task)) and self._rank(other) < self._rank(task):
                raise Difference(f"{title} {id} starts before {other.id}")
        if takes_turns:
            self._take_turn(name, task, others)
        task.state = "running"
        task.entered_at = self.now
        task.has_begun = True
        name.starts.append((self.now, name.key_of(task)))
        if options.shared:
            self._shared_start_at = self.now

    def _take_turn(self, name: _Name, task: Task, others: list[Task]) -> None:
        """A key has no second turn at one priority while another key could start all the time."""
        key, level = name.key_of(task), self._rank(task)[0]
        idle = [name.key_of(it) for it in others if name.key_of(it) != key and self._rank(it)[0] <= level]
        name.passed_over = [pair for pair in name.passed_over if pair[0] in idle]
        if any(served == (key, level) for _, served in name.passed_over):
            raise Difference(f"{task.name} {task.id} takes a second turn before another key's first")
        name.passed_over += [(it, (key, level)) for it in idle]

    def finish(self, title: str, id: str, outcome: str, retry_after: float = 0.0) -> None:
        """End a run that `returns`, `raises`, raises a class in `no_retry`, or raises `RetryAfter`."""
        name = self.names[title]
        task = name.tasks[id]
        if outcome == "returns":
            self._end(task, "succeeded")
        elif outcome == "no_retry" or task.errors >= name.options.retries:
            self._end(task, "failed")
        else:
            task.errors += 1
            task.paused_until = retry_after and self.now + retry_after
            task.holds_key = name.options.ordered
            self._delay(task, self.now + (retry_after or name.options.backoff * 2 ** (task.errors - 1)))
            self._drop_stale_retry(task)

    def check_idle(self) -> None:
        """Raise if a task could start. Call this when the product has had the time to start it."""
        for name in self.names.values():
            for task in name.having("waiting"):
                if not self._limit(task, is_certain=False):
                    raise Difference(f"{task.name} {task.id} waits, and no limit holds it")

    def check_list(self, title: str, listed: list[tuple[str, str]]) -> None:
        """Compare a list of ids and states, in which the task that has entered its state last comes first."""
        tasks = self.names[title].tasks
        if wrong := sorted(set(listed) ^ {(it.id, it.state) for it in tasks.values()}):
            id = wrong[0][0]
            expected = tasks[id].state if id in tasks else "not stored"
            raise Difference(f"{title} {id} is {dict(listed).get(id, 'not stored')}, not {expected}")
        for first, second in itertools.pairwise(tasks[id] for id, _ in listed):
            is_tie = first.entered_at == second.entered_at and first.state == second.state == "waiting"
            if second.entered_at > first.entered_at + _LATENCY_S or (is_tie and second.place > first.place):
                raise Difference(f"the list of {title} has {first.id} before {second.id}")

    # --- limits

    def _limit(self, task: Task, *, is_certain: bool) -> str:
        """Name a limit that holds a waiting task back: for certain, or possibly."""
        name = self.names[task.name]
        options, key = name.options, name.key_of(task)
        running = name.having("running")
        peers = [it for it in self.names.values() if options.shared and it.options.shared == options.shared]
        shared_most = min(filter(None, (it.options.concurrency for it in peers if not it.options.per)), default=0)
        same_key = [it for it in name.unfinished if name.key_of(it) == key and it is not task]
        counted = [it for it in same_key if it.state == "running"] if options.per else running
        shared_gap_s = max((it.options.rate for it in peers), default=0.0)
        started_at = max((at for at, _ in name.starts), default=-math.inf)
        key_started_at = max((at for at, it in name.starts if it == key), default=-math.inf)
        changed_at = max(it.changed_at for it in self.names.values())
        limits = {
            "an outage": not self.has_worker,
            "a pause": name.is_paused,
            "slots": len(running) >= options.slots,
            "concurrency": 0 < options.concurrency <= len(counted),
            "the shared concurrency": 0 < shared_most <= sum(len(it.having("running")) for it in peers),
            "rate": self._is_early(started_at, options.rate, changed_at, is_certain),
            "the shared rate": self._is_early(self._shared_start_at, shared_gap_s, changed_at, is_certain),
            "key_rate": self._is_early(key_started_at, options.key_rate, changed_at, is_certain),
            "ordered": options.ordered and any(self._goes_first(it, task) for it in same_key),
        }
        if is_certain and self.now < self._joined_at + _LATENCY_S:  # the limit may not know its new name yet
            del limits["the shared concurrency"], limits["the shared rate"]
        return next((limit for limit, holds in limits.items() if holds), "")

    def _is_early(self, started_at: float, gap_s: float, changed_at: float, is_certain: bool) -> bool:
        """A start under former options need not count, and may count for one new gap."""
        if not gap_s or started_at == -math.inf:
            return False
        if is_certain:
            return changed_at <= started_at and self.now < started_at + gap_s - _BURST_S
        return self.now < max(started_at, changed_at) + gap_s + _LATENCY_S

    def _goes_first(self, other: Task, task: Task) -> bool:
        if other.state == "running" or (other.holds_key and not task.holds_key):
            return True
        return other.state == "waiting" and other.holds_key == task.holds_key and other.place < task.place

    def _rank(self, task: Task) -> tuple[int, tuple[float, int]]:
        return 0 if self.names[task.name].options.ordered else -task.priority, task.place

    # --- changes of state

    def _line(self, name: _Name, unique_key: object) -> list[Task]:
        return [it for it in name.unfinished if it.unique_key == unique_key and not it.is_queued] if unique_key else []

    def _delay(self, task: Task, due_at: float) -> None:
        self._leave_queue(task)
        if task.state != "scheduled":
            task.entered_at = self.now
        task.state = "scheduled"
        task.due_at = due_at
        task.was_held_up = False
        task.place = (due_at, next(self._numbers))

    def _leave_queue(self, task: Task) -> None:
        """A key whose task stops waiting may lose its turn."""
        name = self.names[task.name]
        if task.state == "waiting":
            name.passed_over = [pair for pair in name.passed_over if pair[0] != name.key_of(task)]

    def _make_ready(self, task: Task) -> None:
        task.state = "waiting"
        task.entered_at = self.now
        task.place = (self.now, task.place[1])
        if task.was_held_up or task.due_at < self.now:  # tasks that are released together have no order
            if self.now > self._resumed[0] + _LATENCY_S:
                self._resumed = (self.now, next(self._numbers))
            task.place = self._resumed
            task.was_held_up = False

    def _end(self, task: Task, state: str) -> None:
        self._leave_queue(task)
        self.names[task.name].unfinished.remove(task)
        task.state = state
        task.entered_at = self.now
        task.holds_key = task.is_queued = False
        name = self.names[task.name]
        queued = [it for it in name.unfinished if it.is_queued and it.schedule == task.schedule]
        if queued and name.last_runs[task.schedule] is task:
            oldest = name.last_runs[task.schedule] = min(queued, key=lambda it: it.number)
            oldest.is_queued = False
            oldest.unique_key = oldest.unique_key or self._declared_key(oldest, name.options)
            name.unfinished.remove(oldest)
            name.unfinished.append(oldest)
            self._delay(oldest, self.now)
            oldest.was_held_up = True
        self._forget_ended_runs(name)
