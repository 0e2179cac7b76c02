"""The transactional outbox for SQLAlchemy: a task is stored if, and only if, its transaction commits."""

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import sqlalchemy as sql
from sqlalchemy.dialects import mysql

from fdn.errors import BadRequest, ConfigError
from fdn.services.outbox.outbox_table import TABLE, OutboxTable, new_row, read_task
from fdn.values.imported_modules import imported

if TYPE_CHECKING:
    from sqlalchemy.orm import Session, scoped_session

    from fdn.app import App

__all__ = ("TaskOutbox",)


class TaskOutbox:
    """Adds the tables `fdn_outbox` and `fdn_outbox_id` to a schema. `docs/how-to/django-tasks.md` describes its use.

    Args:
        metadata: The schema, from which `create_all` or Alembic creates the table.
        schema: The database schema of the table. The default is that of the connection, also if `metadata` names one.

    Attributes:
        table: The table `fdn_outbox`.
    """

    def __init__(self, metadata: sql.MetaData, *, schema: str | None = None) -> None:
        self.table = sql.Table(
            TABLE,
            metadata,
            # SQLite generates the values of a primary key only if its type is `INTEGER`.
            sql.Column("seq", sql.BigInteger().with_variant(sql.Integer, "sqlite"), primary_key=True),
            sql.Column("token", sql.String(32), nullable=False, unique=True),
            sql.Column("name", sql.String(200), nullable=False),
            sql.Column("task", sql.LargeBinary().with_variant(mysql.LONGBLOB, "mysql", "mariadb"), nullable=False),
            sql.Column("created_at", sql.Double, nullable=False),
            sql.Column("error", sql.String(500), nullable=False, default=""),
            sql.Index(f"{TABLE}_order", "name", "seq"),
            schema=schema or sql.schema.BLANK_SCHEMA,
        )
        sql.Table(
            f"{TABLE}_id",
            metadata,
            sql.Column("place", sql.String(190), primary_key=True),
            sql.Column("id", sql.String(32), nullable=False),
            schema=schema or sql.schema.BLANK_SCHEMA,
        )
        self._relays: list[sql.Engine] = []

    def submit(
        self,
        session: "Session | scoped_session[Any] | sql.Connection",
        task: Callable[..., Any] | str,
        /,
        *args: Any,
        **options: Any,
    ) -> str:
        """Insert a task in the session's transaction, and return its id. Nothing connects to the cluster.

        With asyncio, write `await session.run_sync(outbox.submit, task, ...)`. Under `schema_translate_map`, the row
        goes to the mapped schema, unless this object's relays for that database all read other schemas.

        Args:
            session: A session or a connection.
            task: A function with `@app.task` or `@app.workflow`, or its name.
            *args: The function's positional arguments.
            **options: The function's keyword arguments, and the options of `node.submit`.

        Raises:
            BadRequest: The arguments do not fit the function, or the session is asynchronous.
        """
        if inspect.iscoroutinefunction(getattr(session, "execute", None)):
            hint = "write await session.run_sync(outbox.submit, task), with session() for an async_scoped_session"
            raise BadRequest("the session is asynchronous", hint=hint)
        if not hasattr(session, "execute"):
            raise BadRequest(f"{session!r:.80} is no session", hint="pass the session or connection of the transaction")
        task_id, columns = new_row(task, args, options)
        insert = self.table.insert().values(columns)
        if isinstance(session, sql.Connection):
            own, connection = None, session
            connection.execute(insert, execution_options=self._schema_options(connection))
        else:
            # A `scoped_session` is callable, and returns the current session.
            own = session() if callable(session) else session
            connection = own.connection(dict(bind := self._bind_arguments(own, insert)))
            own.execute(insert, execution_options=self._schema_options(connection), bind_arguments=bind)
        if ports := getattr(imported("fdn.services.tasks.face.api"), "eager_ports", None):
            run = functools.partial(ports[-1].store, task, read_task(columns["task"]))
            self._run_at_commit(connection, own, columns["token"], run)
        return task_id

    def relay(self, app: "App", engine: sql.Engine, *, name: str = "") -> None:
        """Let each node with `app` hand the rows to the cluster.

        Args:
            app: The app of the nodes.
            engine: A blocking engine of the database. The relay follows its `schema_translate_map`.
            name: The name of the outbox in problems, by default that of the database and its mapped schema.

        Raises:
            ConfigError: The engine is asynchronous, or a node already runs with the app.
        """
        if engine.dialect.is_async:
            raise ConfigError("the relay needs a blocking engine", hint="pass sqlalchemy.create_engine(URL)")
        app._check_unused("the relay of an outbox")
        self._relays.append(engine)
        own_name, table = engine.url.database or "default", TABLE
        if schema := self._schema_of(engine):
            own_name = f"{own_name}.{schema}"
            table = f"{engine.dialect.identifier_preparer.quote_schema(schema)}.{TABLE}"
        execute = functools.partial(_execute, engine)
        app.outboxes.append(OutboxTable(name or own_name, execute, engine.dialect.name, table))

    def _run_at_commit(
        self, connection: sql.Connection, session: "Session | None", token: str, run: Callable[[], object]
    ) -> None:
        """Take the place of the relay under `eager_tasks`: delete a row at its commit, and then run its task."""
        delete, options = self.table.delete().where(self.table.c.token == token), self._schema_options(connection)

        def on_commit(_: object) -> None:
            if not connection.execute(delete, execution_options=options).rowcount:  # it was rolled back
                return
            if session is None:  # a connection has no event after its commit
                connection.dialect.do_commit(connection.connection)
                run()
            else:  # the task may use the session again only after the transaction's end
                after_end = functools.partial(sql.event.listen, session, "after_transaction_end", once=True)
                sql.event.listen(session, "after_commit", lambda _: after_end(lambda *_: run()), once=True)

        sql.event.listen(connection, "commit", on_commit, once=True)

    def _bind_arguments(self, session: "Session", insert: sql.Insert) -> dict[str, Any]:
        """Return the arguments that select the session's engine for the insert.

        `binds={Base: engine}` does not cover a table without a mapped class, so the engine is then found by its
        metadata.
        """
        try:
            session.get_bind(clause=insert)
        except sql.exc.UnboundExecutionError:
            binds = getattr(session, "binds", {}).items()
            found = {it for key, it in binds if getattr(key, "metadata", None) is self.table.metadata}
            if len(found) != 1:
                raise
            return {"bind": found.pop()}
        return {"clause": insert}

    def _schema_options(self, connection: sql.Connection) -> dict[str, Any]:
        """Return the execution options that put a tenant's row into a schema that a relay reads."""
        if not (schema := self._schema_of(connection)):
            return {}
        relays = [it for it in self._relays if _address(it) == _address(connection.engine)]
        relayed = [self._schema_of(it) or it.dialect.default_schema_name or _default_schema(it) for it in relays]
        return {} if not relayed or schema in relayed else {"schema_translate_map": {self.table.schema: relayed[0]}}

    def _schema_of(self, bind: sql.Engine | sql.Connection) -> str | None:
        """Return the table's schema after `schema_translate_map`, or None for that of the connection."""
        schemas: Mapping[str | None, str | None] = bind.get_execution_options().get("schema_translate_map") or {}
        return schemas.get(self.table.schema, self.table.schema)


def _default_schema(engine: sql.Engine) -> str | None:
    return sql.inspect(engine).default_schema_name  # this opens a connection


def _address(engine: sql.Engine) -> tuple[object, ...]:
    return engine.dialect.name, engine.url.host, engine.url.port, engine.url.database


def _execute(engine: sql.Engine, statement: str, values: Sequence[Any]) -> Sequence[Sequence[Any]]:
    """Run one statement of the relay in its own transaction, and return its rows."""
    named = {f"v{place}": value for place, value in enumerate(values)}
    with engine.connect() as connection:
        # With autocommit, a frozen relay holds no lock, and each statement is one round trip.
        connection.execution_options(isolation_level="AUTOCOMMIT")
        # The statement has a `%s` for each value, which becomes a named parameter.
        result = connection.execute(sql.text(statement % tuple(f":{key}" for key in named)), named)
        rows = result.all() if result.returns_rows else []
        connection.commit()  # an engine with real transactions on SQLite ignores `AUTOCOMMIT`
        return rows
