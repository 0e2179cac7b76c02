"""Ties a submission to Django's transactions. It needs no package for Django's tasks."""

import contextlib
import functools
import logging
from collections.abc import Callable

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.utils import translation

from fdn.scopes.context import nested, scope_var

__all__ = ("note_other_transactions", "submit_on_commit")

_log = logging.getLogger(__name__)


def submit_on_commit(name: str, submit: Callable[[], object]) -> None:
    """Call `submit` when the default database commits, with the headers, the trace and the language of this moment."""
    note_other_transactions(name, DEFAULT_DB_ALIAS)
    scope, language = scope_var.get(), translation.get_language()
    # The deadline of a block that has ended must not fail the commit, so it is not carried.
    carried = {key: getattr(scope or nested(None), key) for key in ("headers", "trace_id", "span_id")}

    def on_commit() -> None:
        with contextlib.ExitStack() as stack:
            if translation.get_language() != language:
                stack.enter_context(translation.override(language))
            if scope_var.get() is not scope:
                stack.callback(scope_var.reset, scope_var.set(nested(scope_var.get(), **carried)))
            submit()

    transaction.on_commit(on_commit)


def note_other_transactions(name: str, using: str) -> None:
    """Log if a task follows a database without a transaction, while another database has one."""
    if not connections[using].in_atomic_block:
        for it in connections.all(initialized_only=True):
            # The block that `TestCase` opens is no transaction of the program.
            if any(not block._from_testcase for block in it.atomic_blocks):
                _note_once(name, using, it.alias)


@functools.lru_cache(1000)
def _note_once(name: str, using: str, other: str) -> None:
    _log.warning(
        "note: task %s is stored at once, and a rollback of the database %r does not undo it, because the task follows "
        "the database %r; submit it in transaction.on_commit(..., using=%r), or through that database's outbox",
        *(name, other, using, other),
    )
