"""The warnings of `fdn.testing.Cluster` about results that real nodes would not give."""

from typing import Final

from fdn.warnings.kinds import WarningKind

__all__ = ("CLEANUP_AFTER_KILL", "FAULT_MISSED_THREAD", "LIMIT_MISSED_THREAD", "REAL_DATE_IN_TEST", "REAL_TIME_IN_TEST")

CLEANUP_AFTER_KILL: Final = WarningKind(
    id="cleanup_after_kill",
    harm="After `kill` or `crash`, your code awaits in an `except` or `finally` block. A real process runs no such "
    "block after SIGKILL.",
    remedy="if the result depends on this cleanup, test the kill with ProcessCluster",
)
FAULT_MISSED_THREAD: Final = WarningKind(
    id="fault_missed_thread",
    harm="A `kill` or `crash` follows a sleep of the test, during which a slow thread has ended. On a real node the "
    "thread would still run.",
    remedy="give the task a timeout=, which lets time pass while it runs, or use ProcessCluster",
)
LIMIT_MISSED_THREAD: Final = WarningKind(
    id="limit_missed_thread",
    harm="A thread outlasts a call's deadline or an asyncio timeout. That limit does not expire, because virtual time "
    "waits for the thread.",
    remedy="test this limit without @virtual, or with ProcessCluster",
)
REAL_DATE_IN_TEST: Final = WarningKind(
    id="real_date_in_test",
    harm="At the end of a test, a task or workflow still waits for a time that real nodes would have reached. "
    "The test's nodes start on 1 January 2026.",
    remedy="derive the time from cluster.now or flow.now(), not from datetime.now()",
)
REAL_TIME_IN_TEST: Final = WarningKind(
    id="real_time_in_test",
    harm="`advance` or `skip` passes more than a minute in a test without virtual time, so the test really waits.",
    remedy="decorate the test with @fdn.testing.virtual",
)
