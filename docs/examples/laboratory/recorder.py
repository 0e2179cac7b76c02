"""Writes every reading to SQLite. A reading may arrive twice, so its place in the stream is the primary key."""

import os
import sqlite3

import fdn

app = fdn.App("recorder")
database = sqlite3.connect(f"{os.environ['DATA']}/readings.db", isolation_level=None, check_same_thread=False)
database.execute("PRAGMA journal_mode = WAL")
database.execute("CREATE TABLE IF NOT EXISTS readings (id PRIMARY KEY, sensor, number, value)")


@app.subscribe("readings.*", durable="recorder", threads=1)
def record(reading: tuple[int, float], context: fdn.Context) -> None:
    database.execute("REPLACE INTO readings VALUES (?, ?, ?, ?)", (context.sequence, context.target, *reading))
    if context.sequence % 100 == 0:
        count, newest = database.execute("SELECT count(*), max(id) FROM readings").fetchone()
        print(f"holds {count} of {newest} readings")
