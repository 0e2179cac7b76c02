"""The warning of `fdn.testing.Cluster` about a test that is right, but slow."""

from typing import Final

from fdn.warnings.kinds import WarningKind

__all__ = ("REAL_TIME_IN_TEST",)

REAL_TIME_IN_TEST: Final = WarningKind(
    id="real_time_in_test",
    harm="`advance` or `skip` passes more than a minute in a test without virtual time, so the test really waits.",
    remedy="decorate the test with @fdn.testing.virtual",
)
