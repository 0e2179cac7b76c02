"""Reason codes: machine-readable causes of an error, for cases in which its class is not specific enough.

A node puts the code into `error.facts["reason"]`. The errors in `_WORDING` have no code, so their messages must stay.
This is the only module that matches them.

    unknown_request   The node does not know the request.
    unknown_field     The node does not know a field of the request. The fact "field" names it.
    too_large         The reply exceeds one message. Any requested change was applied.
    fenced, conflict  Consensus has refused the fencing token of a hold, or the options of a claim.
    store_full        The key-value store has no room. Voters replicate this message, so its wording never changes.
    expired           A forwarded change of a CRDT has arrived too late. The fact "now" is the receiver's time.
    lost              A hold has ended before its release.
    replaced          A new cluster has replaced the one that has stored the data of a client.

This module is not public API.
"""

import re
from typing import Final

from fdn.errors import Error

__all__ = ("reason_of",)

# The patterns are narrow, because a message may quote a user's text.
_WORDING: Final = {"too_large": r"frame_bytes_max leaves", "store_full": r"^\d+ bytes are held, and \d+ more exceed "}


def reason_of(error: Error) -> str:
    """Return the reason code of an error, or an empty string."""
    worded = (reason for reason, words in _WORDING.items() if re.search(words, error.message))
    return str(error.facts.get("reason") or next(worded, ""))
