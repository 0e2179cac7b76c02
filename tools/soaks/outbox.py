"""Orders with their tasks in PostgreSQL, while web processes, relays, nodes and the database are killed in turn.

One web process and one relay use Django, and the others SQLAlchemy. Three further nodes run the tasks. `lost` counts
the committed orders without a task, `repeated` those with two stored tasks, and `phantom` the tasks without an order.
SQLAlchemy's orders take a connection, a session, a tenant's schema or an asynchronous session.
A relay is also frozen. Each outage lasts longer than a finished task's record is kept.
"""

import contextlib
import itertools
import json
import random
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

import fdn
from fdn.hosting.processes.launcher import launch
from fdn.testing import ProcessCluster, eventually
from tools.runs import NONE, SOME, RunParser, Targets, report
from tools.testing.postgres import Postgres, missing_postgres

__all__ = ("run", "verdict")

_APP: Final = "tools.soaks.outbox_app"
_FRAMEWORKS: Final = ("django", "sqlalchemy")
_FAULTS: Final = ("web", "relays", "node", "database", "frozen_relay")
_AWAY_S: Final = 4.0
_CALM_S: Final = 2.0
_DRAIN_S: Final = 120.0
_TABLES: Final = (
    "CREATE TABLE orders (id text PRIMARY KEY, framework text); CREATE TABLE rollbacks (id text); "
    "CREATE TABLE runs (id text, stored_at float8)"
)
_ROWS: Final = "(SELECT seq FROM fdn_outbox UNION ALL SELECT seq FROM acme.fdn_outbox) it"
_COUNTED: Final = {
    "committed": "orders",
    **{f"committed_with_{it}": f"orders WHERE framework = '{it}'" for it in _FRAMEWORKS},
    "rolled_back": "rollbacks",
    "runs": "runs",
    "lost": "(SELECT id FROM orders EXCEPT SELECT id FROM runs) it",
    "phantom": "(SELECT id FROM runs EXCEPT SELECT id FROM orders) it",
    "repeated": "(SELECT id FROM runs GROUP BY id HAVING COUNT(DISTINCT stored_at) > 1) it",
    "rows_left": _ROWS,
}


class _OutboxSoak:
    def __init__(self, cluster: ProcessCluster, database: Postgres, seed: int) -> None:
        self._cluster = cluster
        self._database = database
        self._rng = random.Random(seed)
        self._webs: list[subprocess.Popen[bytes]] = []
        database.ask(_TABLES)
        subprocess.run([sys.executable, "-m", _APP, "migrate"], env=cluster.environment, check=True, timeout=120)
        database.ask("CREATE SCHEMA acme; CREATE TABLE acme.fdn_outbox (LIKE fdn_outbox INCLUDING ALL)")
        self._workers = cluster.start(3, app=f"{_APP}:worker")
        self._relays = [cluster.start(1, app=f"{_APP}:{it}_relay")[0] for it in _FRAMEWORKS]

    def run(self, rounds: int) -> dict[str, Any]:
        try:
            self._start_webs()
            for fault in itertools.islice(itertools.cycle(_FAULTS), rounds * len(_FAULTS)):
                self._await_runs()
                time.sleep(_CALM_S * self._rng.uniform(0.5, 1.5))
                self._strike(fault)
            self._await_runs()
        finally:
            self._kill_webs()
        with self._workers[0].client() as client:
            with contextlib.suppress(AssertionError):  # the figures show what is missing
                eventually("all tasks have ended", lambda: self._is_drained(client), _DRAIN_S)
            stored = sum(it.totals.get("submitted", 0) for it in client.tasks.counts())
        figures = {name: self._count(rows) for name, rows in _COUNTED.items()}
        return {"faults": rounds * len(_FAULTS), **figures, "stored_beyond_committed": stored - figures["committed"]}

    def _strike(self, fault: str) -> None:
        if fault == "web":
            self._kill_webs()
            self._start_webs()
        elif fault == "database":
            self._database.kill(is_crash=True)
            time.sleep(_AWAY_S)
            self._database.start()
        elif fault == "frozen_relay":
            (relay := self._rng.choice(self._relays)).pause()
            time.sleep(_AWAY_S)
            relay.resume()
        else:
            victims = self._relays if fault == "relays" else [self._rng.choice(self._workers)]
            for node in victims:
                node.kill()
            time.sleep(_AWAY_S)
            for node in victims:
                node.start()

    def _await_runs(self) -> None:
        before = self._count("runs")
        eventually("tasks run again", lambda: self._count("runs") > before + 20, _DRAIN_S)

    def _is_drained(self, client: "fdn.sync.Client") -> bool:
        if self._count(_ROWS):
            return False
        return not any(it.scheduled or it.waiting or it.running for it in client.tasks.counts())

    def _count(self, rows: str) -> int:
        return int(self._database.ask(f"SELECT COUNT(*) FROM {rows}")[0][0])

    def _start_webs(self) -> None:
        commands = ([sys.executable, "-m", _APP, it] for it in _FRAMEWORKS)
        self._webs = [launch(it, env=self._cluster.environment) for it in commands]

    def _kill_webs(self) -> None:
        for process in self._webs:
            process.kill()
            process.wait()


verdict: Final = Targets(
    {
        **dict.fromkeys(("lost", "phantom", "repeated", "rows_left", "stored_beyond_committed"), NONE),
        **dict.fromkeys(("committed_with_django", "committed_with_sqlalchemy", "rolled_back"), SOME),
    }
)


def run(arguments: Sequence[str]) -> int:
    """Run the soak. Returns 1 if a figure misses its target."""
    parser = RunParser("soak outbox", __doc__)
    parser.option("--rounds", 3, "of five faults each", least=1)
    parser.option("--seed", 0, "of the choice of nodes and moments")
    options = parser.parse_args(arguments)
    if reason := missing_postgres():
        parser.error(f"{reason}; `python3 -m tools test --all` installs it")
    with Postgres() as database:
        variables = {"SOAK_DATABASE": json.dumps(database.django_database()), "SOAK_DATABASE_URL": database.url}
        with ProcessCluster(environment=variables) as cluster:
            figures = _OutboxSoak(cluster, database, options.seed).run(options.rounds)
    misses = verdict(figures)
    return report(options.json, figures | {"missed": [*misses]}, misses)
