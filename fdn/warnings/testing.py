"""The warnings of `fdn.testing.Cluster` about results that real nodes would not give."""

from typing import Final

from fdn.warnings.kinds import WarningKind

__all__ = ("TEST_CLEANUP_RAN", "TEST_FAULT_MISSED", "TEST_LIMIT_MISSED", "TEST_REAL_DATE", "TEST_REAL_TIME")

TEST_CLEANUP_RAN: Final = WarningKind(
    id="test_cleanup_ran",
    harm="After `kill` or `crash`, your code awaits in an `except` or `finally` block. A real process runs no such "
    "block after SIGKILL.",
    remedy="if the result depends on this cleanup, test the kill with ProcessCluster",
)
TEST_FAULT_MISSED: Final = WarningKind(
    id="test_fault_missed",
    harm="A `kill` or `crash` follows a sleep of the test, during which a slow thread has ended. On a real node the "
    "thread would still run.",
    remedy="give the task a timeout=, which lets time pass while it runs, or use ProcessCluster",
)
TEST_LIMIT_MISSED: Final = WarningKind(
    id="test_limit_missed",
    harm="A thread outlasts a call's deadline or an asyncio timeout. That limit does not expire, because virtual time "
    "waits for the thread.",
    remedy="test this limit without @virtual, or with ProcessCluster",
)
TEST_REAL_DATE: Final = WarningKind(
    id="test_real_date",
    harm="At the end of a test, a task or workflow still waits for a time that real nodes would have reached. "
    "The test's nodes start on 1 January 2026.",
    remedy="derive the time from cluster.now or flow.now(), not from datetime.now()",
)
TEST_REAL_TIME: Final = WarningKind(
    id="test_real_time",
    harm="`advance` or `skip` passes more than a minute in a test without virtual time, so the test really waits.",
    remedy="decorate the test with @fdn.testing.virtual",
)
