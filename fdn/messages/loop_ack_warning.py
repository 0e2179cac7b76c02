"""The warning for a new iteration over a subscription whose reader still holds an at-least-once event.

The new loop acknowledges the event at which the previous loop was left, although it may be unhandled. All four kinds of
subscription use this check.
"""

import sys

from fdn.warnings.log import WarningLog
from fdn.warnings.state import LOOP_ACKNOWLEDGES

__all__ = ("report_new_loop",)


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
