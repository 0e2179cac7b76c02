"""The warnings for the at-least-once event at which a reader has left its loop over a subscription.

A new loop acknowledges that event, and so does a close without an exception. The event may be unhandled: a subscription
cannot tell a `break` after the handling from one before it, or from a caught exception. To give the event back would
repeat it for correct programs.
"""

import sys

from fdn.warnings.log import WarningLog
from fdn.warnings.state import LOOP_ACKNOWLEDGES

__all__ = ("report_close", "report_new_loop")


def report_new_loop(warnings: WarningLog, pattern: str, *, is_repeated: bool) -> None:
    """Warn of a new loop. Under `strict`, raise `BadRequest` instead, but only while an exception is being handled.

    Without an exception, the previous loop may have ended with a harmless `break`.

    Args:
        is_repeated: Whether this event was reported before; it then only warns. A second refusal would make a program
            that catches every error spin for ever, because only the end of a subscription gives an event back.
    """
    report = warnings.warn if is_repeated or not isinstance(sys.exception(), Exception) else warnings.warn_or_refuse
    detail = "a new loop acknowledges the event at which the last loop was left"
    report(LOOP_ACKNOWLEDGES, f"the loop over {pattern}", detail)


def report_close(warnings: WarningLog, source: str) -> None:
    """Warn of a close. `source` is the pattern, or names the durable group."""
    detail = "the end of the subscription acknowledges the event at which the loop was left"
    warnings.warn(LOOP_ACKNOWLEDGES, f"the loop over {source}", detail)
