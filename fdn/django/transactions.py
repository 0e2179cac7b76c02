"""Ties a submission to Django's transactions. It needs no package for Django's tasks."""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from django.apps import apps
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections, router, transaction
from django.utils import translation

from fdn.errors import BadRequest
from fdn.scopes.context import nested, scope_var

__all__ = ("open_database", "outboxes_of", "submit_on_commit")


def submit_on_commit(name: str, submit: Callable[[], object]) -> None:
    """Call `submit` when the open transaction commits, with the headers, the trace and the language of this moment."""
    using = open_database(name) or DEFAULT_DB_ALIAS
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

    transaction.on_commit(on_commit, using)


def open_database(name: str, options: Mapping[str, Any] | None = None) -> str:
    """Return the alias of the database whose transaction a task must follow, or an empty text without a transaction.

    Of several, it is the one that `OUTBOX` names: in a backend's `options`, or by default in any backend.

    Raises:
        BadRequest: Several databases have a transaction, and `OUTBOX` does not name exactly one of them.
    """
    aliases: list[str] = [it.alias for it in connections.all(initialized_only=True) if _has_transaction(it)]
    if len(aliases) > 1:
        backends = (it.get("OPTIONS", {}) for it in getattr(settings, "TASKS", {}).values())
        stated = [it for it in (backends if options is None else [options]) if it.get("OUTBOX")]
        if len(chosen := {alias for it in stated for alias in outboxes_of(it) if alias in aliases}) == 1:
            return chosen.pop()
        raise BadRequest(
            f"task {name} cannot follow the open transactions of both {aliases[0]!r} and {aliases[1]!r}",
            hint="name one of them in the option OUTBOX of TASKS, or submit in transaction.on_commit(..., using=ALIAS)",
        )
    return aliases[0] if aliases else ""


def outboxes_of(options: Mapping[str, Any]) -> list[str]:
    """Return the aliases of the databases whose outboxes take the tasks of a backend with these options."""
    if (chosen := options.get("OUTBOX")) and chosen is not True:
        return [chosen] if isinstance(chosen, str) else list(chosen)
    is_default = "ENQUEUE_ON_COMMIT" not in options and apps.is_installed("fdn.django.outbox")
    has_table = is_default and router.allow_migrate(DEFAULT_DB_ALIAS, "fdn_outbox", model_name="outboxtask")
    return [DEFAULT_DB_ALIAS] if chosen or has_table else []


def _has_transaction(connection: Any) -> bool:
    if connection.in_atomic_block:  # the block that `TestCase` opens is no transaction of the program
        return any(not block._from_testcase for block in connection.atomic_blocks)
    return connection.connection is not None and not connection.autocommit
