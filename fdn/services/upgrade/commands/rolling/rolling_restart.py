"""Runs a rolling restart, one node at a time.

For each node it waits until the node is safe to stop, restarts it, and waits for its return. It then compares the
cluster's health with the baseline from before the run, and halts on a regression. The progress is stored before each
restart, so an interrupted run can resume.
"""

import contextlib
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from fdn.cli.output import note, printable
from fdn.errors import Conflict, Denied, Error
from fdn.services.upgrade.commands.rolling.cluster_health import MemberHealth
from fdn.services.upgrade.commands.rolling.cluster_observer import ClusterObserver
from fdn.services.upgrade.commands.rolling.restart_command import RestartCommand
from fdn.services.upgrade.commands.rolling.restart_record import RestartRecord, RestartRecordStore
from fdn.values.units import format_duration

__all__ = ("RestartLimits", "RollingRestart")

_POLL_S: Final = 0.5
# The interval of the record's heartbeat, and also the time for which a failing write is retried.
_WRITE_EVERY_S: Final = 10.0
# The shortest time between two progress lines of one wait.
_REPORT_AFTER_S: Final = 3.0
_TERMINATE_GRACE_S: Final = 5.0
_SHOWN_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class RestartLimits:
    """The timeouts of a run, and the regressions that it ignores.

    Attributes:
        wait_s: The timeout for each of: a node becoming safe to stop, the command, and the node's return.
        watch_s: The time for which the cluster must show no regression after a node's return.
        grace_s: The time after a node's return in which a regression does not yet halt the run.
        ignored: The ids and kinds of regressions that do not count.
    """

    wait_s: float
    watch_s: float
    grace_s: float
    ignored: Sequence[str]


class _HaltError(Exception):
    """The run cannot go on."""


class RollingRestart:
    """One run of a rolling restart. Without a command, each node is asked to restart itself.

    Use it on the main thread, because it handles SIGINT and SIGTERM. The first signal ends the run after the current
    command, and the second ends the command too.
    """

    def __init__(
        self,
        observer: ClusterObserver,
        store: RestartRecordStore,
        record: RestartRecord,
        command: RestartCommand | None,
        limits: RestartLimits,
    ) -> None:
        self._observer, self._store, self._record = observer, store, record
        self._command, self._limits = command, limits
        # The number of SIGINT and SIGTERM signals so far.
        self._signals = 0
        self._written_at = 0.0
        self._prefix = ""

    def run(self) -> None:
        """Restart the remaining nodes. Afterwards, the record's `state` shows how the run has ended.

        Raises:
            Error: The record cannot be written, or another command has taken the run over.
        """
        record = self._record
        record.state, record.reason = "running", ""
        with self._catching_signals():
            try:
                self._write(must=False)
                for name in [it for it in record.nodes if it not in record.done]:
                    self._prefix = f"[{len(record.done) + 1}/{len(record.nodes)}] {name}: "
                    self._restart_and_verify(name)
                record.state = "done"
            except _HaltError as halt:
                # The prefix is `[N/TOTAL] NAME: `. The reason keeps only its name.
                record.state, record.reason = "halted", f"{self._prefix.partition(' ')[2]}{halt}"
            except KeyboardInterrupt:
                record.state = "interrupted"
            self._write(must=False)

    def _restart_and_verify(self, name: str) -> None:
        """Restart one node, and check the cluster's health. A resumed run skips a restart that has already happened."""
        record, began_at = self._record, time.monotonic()
        self._observer.avoid(name)
        member = self._member(name)
        # `record.boot` identifies the process before the restart. Skip the restart only if a new process of this node
        # runs.
        if record.current != name or member.boot == record.boot or not member.is_running:
            if member.is_running:
                self._poll_until("it is not safe to stop", lambda: self._why_unsafe(name), self._limits.wait_s)
            record.current, record.boot = name, self._member(name).boot
            self._write(must=member.is_running)  # the write may need the vote of this node, if it is down
            self._restart(member)
            self._poll_until("it has not returned", lambda: self._why_not_back(name), self._limits.wait_s)
        self._observer.avoid("")
        member = self._member(name)
        if record.to not in ("", member.version):
            record.boot = member.boot  # a resumed run restarts it again
            raise _HaltError(f"it has returned with fdn {member.version}, and not with {record.to}")
        self._verify_health(member)
        record.done, record.current = [*record.done, name], ""
        self._report(f"runs fdn {member.version}, and nothing is worse ({time.monotonic() - began_at:.0f} s)")
        self._write(must=False)

    def _member(self, name: str) -> MemberHealth:
        """Return a member's current health. An unknown name counts as a member that is down."""
        found: dict[str, MemberHealth] = {}

        # It returns no reason to wait, so the poll repeats only while the request raises.
        def check() -> list[str]:
            found.update(self._observer.members())
            return []

        self._poll_until("no member answers", check, self._limits.wait_s)
        return found.get(name) or MemberHealth(name, "", "member", "", is_running=False)

    def _why_unsafe(self, name: str) -> list[str]:
        """Return the reasons why a node must not stop yet: endangered majorities, and regressions."""
        health = self._observer.health()
        # The node at which the run has halted may restart despite regressions, because it may be their cause.
        regressions = (
            {} if self._record.current == name else health.regressions(self._record.baseline, self._limits.ignored)
        )
        return [*health.obstacles(name), *_described(regressions)]

    def _why_not_back(self, name: str) -> list[str]:
        """Return the reasons why a restarted node does not serve yet."""
        member = self._observer.members().get(name)
        if member is None or (member.is_running and member.boot == self._record.boot):
            return ["no new process has joined under this name"]
        return [member.fault] if member.fault else []

    def _restart(self, member: MemberHealth) -> None:
        self._check_signals()
        self._report("restarts")
        if self._command is None:
            try:
                self._observer.request_member(
                    member.name, "fdn.restart.begin", {"why": "fdn upgrade run", "force": True}
                )
            except Error as error:
                # If the request may have taken effect, go on: the caller waits for the node's return.
                if not error.facts.get("maybe_carried_out"):
                    raise _HaltError(f"it cannot be asked to restart: {error.message}") from None
            return
        try:
            process = self._command.start(member)
        except Error as error:
            raise _HaltError(error.message) from None
        try:
            status = self._wait_for(process)
        finally:
            # `terminate` and `kill` do nothing to a command that has already ended.
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(_TERMINATE_GRACE_S)
            process.kill()
            process.wait()
        if status:
            raise _HaltError(f"the command has ended with status {status}")

    def _wait_for(self, process: "subprocess.Popen[bytes]") -> int:
        ends_at, has_reported = time.monotonic() + self._limits.wait_s, False
        while time.monotonic() < ends_at:
            with contextlib.suppress(subprocess.TimeoutExpired):
                return process.wait(_POLL_S)
            if self._signals > 1:
                raise KeyboardInterrupt
            if self._signals and not has_reported:
                has_reported = True
                self._report("the run ends after the command; press Ctrl-C again to end the command too")
            self._keep_alive()
        raise _HaltError(f"the command has not ended within {format_duration(self._limits.wait_s)}")

    def _verify_health(self, member: MemberHealth) -> None:
        """Wait until the cluster has shown no regression for `watch_s`. Halt if one is present after `grace_s`."""
        limits, began_at = self._limits, time.monotonic()
        healthy_since: float | None = None
        while True:
            self._sleep()
            try:
                health = self._observer.health()
            except Error as error:
                regressions = [error.message]
            else:
                regressions = _described(health.regressions(self._record.baseline, limits.ignored))
                if (now := health.members.get(member.name)) and now.is_running and now.boot != member.boot:
                    raise _HaltError("it has restarted once more, by itself")
            if regressions and time.monotonic() - began_at >= limits.grace_s:
                raise _HaltError(f"the cluster is worse than before: {_listed(regressions)}")
            healthy_since = None if regressions else healthy_since or time.monotonic()
            if healthy_since is not None and time.monotonic() - healthy_since >= limits.watch_s:
                return

    def _poll_until(self, complaint: str, check: Callable[[], list[str]], limit_s: float) -> None:
        """Poll until `check` returns no reason to wait, and print the progress.

        Halt with `complaint` after `limit_s`.
        """
        began_at, reported_at = time.monotonic(), time.monotonic()
        reported: list[str] = []
        while True:
            try:
                reasons = check()
            except Error as error:
                reasons = [error.message]
            if not reasons:
                return
            if time.monotonic() - began_at >= limit_s:
                raise _HaltError(f"{complaint} after {format_duration(limit_s)}: {_listed(reasons)}")
            if reasons != reported and time.monotonic() - reported_at >= _REPORT_AFTER_S:
                reported, reported_at = reasons, time.monotonic()
                self._report(f"waiting, because {complaint}: {_listed(reasons)}")
            self._sleep()

    def _sleep(self) -> None:
        self._check_signals()
        self._keep_alive()
        time.sleep(_POLL_S)

    def _check_signals(self) -> None:
        if self._signals:
            raise KeyboardInterrupt

    def _keep_alive(self) -> None:
        """Write the record as a heartbeat, so that other commands do not take the run for abandoned."""
        if time.monotonic() - self._written_at >= _WRITE_EVERY_S:
            self._try_to_write()

    def _write(self, *, must: bool = True) -> None:
        """Store the record, with retries. If that fails, halt; without `must`, only print a warning."""
        ends_at = time.monotonic() + _WRITE_EVERY_S
        while failure := self._try_to_write():
            if time.monotonic() >= ends_at or self._signals > 1:
                if must:
                    raise _HaltError(f"the progress cannot be stored: {failure}")
                self._report(f"the progress cannot be stored: {failure}")
                return
            time.sleep(_POLL_S)

    def _try_to_write(self) -> str:
        """Write the record once. Return the text of a transient error, or an empty string."""
        try:
            self._store.write(self._record)
        except Conflict, Denied:
            raise
        except (Error, OSError) as error:
            return str(error)
        finally:
            self._written_at = time.monotonic()
        return ""

    def _report(self, text: str) -> None:
        note(printable(f"{self._prefix}{text}"))

    @contextlib.contextmanager
    def _catching_signals(self) -> Iterator[None]:
        def count(number: int, frame: object) -> None:
            self._signals += 1

        former = {number: signal.signal(number, count) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            yield
        finally:
            for number, handler in former.items():
                signal.signal(number, handler)


def _described(regressions: dict[str, str]) -> list[str]:
    return [f"{sentence} [{key}]" for key, sentence in sorted(regressions.items())]


def _listed(reasons: Sequence[str]) -> str:
    more = f"; and {len(reasons) - _SHOWN_MAX} more" if reasons[_SHOWN_MAX:] else ""
    return "; ".join(reasons[:_SHOWN_MAX]) + more
