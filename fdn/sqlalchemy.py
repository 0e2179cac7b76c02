"""The transactional outbox for SQLAlchemy: a task is stored if, and only if, its transaction commits."""

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import sqlalchemy as sql
from sqlalchemy.dialects import mysql

from fdn.errors import BadRequest, ConfigError
from fdn.services.outbox.table import TABLE, OutboxTable, new_row

if TYPE_CHECKING:
    from sqlalchemy.orm import Session, scoped_session

    from fdn.app import App

__all__ = ("TaskOutbox",)


class TaskOutbox:
    """Adds the table `fdn_outbox` to a schema. `docs/how-to/django-tasks.md` describes its use.

    Args:
        metadata: The schema, from which `create_all` or Alembic creates the table.

    Attributes:
        table: The table.
    """

    def __init__(self, metadata: sql.MetaData) -> None:
        self.table = sql.Table(
            TABLE,
            metadata,
            sql.Column("seq", sql.BigInteger().with_variant(sql.Integer, "sqlite"), primary_key=True),
            sql.Column("token", sql.String(32), nullable=False, unique=True),
            sql.Column("name", sql.String(200), nullable=False),
            sql.Column("task", sql.LargeBinary().with_variant(mysql.LONGBLOB, "mysql", "mariadb"), nullable=False),
            sql.Column("created_at", sql.Double, nullable=False),
            sql.Column("error", sql.String(500), nullable=False, default=""),
            sql.Index(f"{TABLE}_order", "name", "seq"),
            schema=sql.schema.BLANK_SCHEMA,  # the relay's statements name no schema
        )

    def submit(
        self,
        session: "Session | scoped_session[Any] | sql.Connection",
        task: Callable[..., Any] | str,
        /,
        *args: Any,
        **options: Any,
    ) -> str:
        """Insert a task in the session's transaction, and return its id. Nothing connects to the cluster.

        With asyncio, write `await session.run_sync(outbox.submit, task, ...)`.

        Args:
            session: A session or a connection.
            task: A function with `@app.task` or `@app.workflow`, or its name.
            *args: The function's positional arguments.
            **options: The function's keyword arguments, and the options of `node.submit`.

        Raises:
            BadRequest: The arguments do not fit the function, or the session is asynchronous.
        """
        if hasattr(session, "run_sync"):
            raise BadRequest("the session is asynchronous", hint="write await session.run_sync(outbox.submit, task)")
        task_id, columns = new_row(task, args, options)
        session.execute(self.table.insert().values(columns))
        return task_id

    def relay(self, app: "App", engine: sql.Engine, *, name: str = "") -> None:
        """Let each node with `app` hand the rows to the cluster.

        Args:
            app: The app of the nodes.
            engine: A blocking engine of the database.
            name: The name of the outbox, by default that of the database. Give each outbox of a cluster its own.

        Raises:
            ConfigError: The engine is asynchronous, or a node already runs with the app.
        """
        if engine.dialect.is_async:
            raise ConfigError("the relay needs a blocking engine", hint="pass sqlalchemy.create_engine(URL)")
        app._check_unused("the relay of an outbox")
        app.outboxes.append(OutboxTable(name or engine.url.database or "default", functools.partial(_execute, engine)))


def _execute(engine: sql.Engine, statement: str, values: Sequence[Any]) -> Sequence[Sequence[Any]]:
    named = {f"v{place}": value for place, value in enumerate(values)}
    with engine.connect() as connection:
        # A frozen relay then holds no lock, and each statement is one round trip.
        connection.execution_options(isolation_level="AUTOCOMMIT")
        result = connection.execute(sql.text(statement % tuple(f":{key}" for key in named)), named)
        return result.all() if result.returns_rows else []
