"""Reports a loop that begins while its reader holds an at-least-once event. All four kinds of subscription use it."""

import sys

from fdn.warnings.log import WarningLog
from fdn.warnings.state import LOOP_ACKNOWLEDGES

__all__ = ("report_new_loop",)


def report_new_loop(warnings: WarningLog, pattern: str, *, is_repeated: bool) -> None:
    """Warn. Under `strict`, raise `BadRequest` while an error is handled: other loops may follow a harmless `break`.

    Args:
        is_repeated: Whether this event was reported before. A second refusal would make a program that catches every
            error spin for ever, because only the end of a subscription gives an event back.
    """
    report = warnings.warn if is_repeated or not isinstance(sys.exception(), Exception) else warnings.warn_or_refuse
    detail = "a new loop acknowledges the event at which the last loop was left"
    report(LOOP_ACKNOWLEDGES, f"the loop over {pattern}", detail)
