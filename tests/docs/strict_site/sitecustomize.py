"""Runs first in each Python process under `tests.docs.strictness`, and copies fdn's warnings into one file.

It sees each log record when that is made, so it also covers a log that goes to a file, or that pytest captures.
"""

import logging
import os

_make_record = logging.getLogRecordFactory()


def _make_and_copy(*args, **kwargs):
    record = _make_record(*args, **kwargs)
    if record.levelno is not None and record.levelno >= logging.WARNING:
        text = f"{record.getMessage()} {record.exc_info[1] if record.exc_info else ''}"
        if "[fdn warning " in text or "[strict refuses " in text:
            with open(os.environ["STRICTNESS_FILE"], "a", encoding="utf-8") as file:
                print(text, file=file)
    return record


logging.setLogRecordFactory(_make_and_copy)
logging.getLogger("fdn.warnings").setLevel(logging.WARNING)  # even if the program wants only errors
