"""Mutates valid input of each parser that fdn wrote. A parser accepts the result, or raises its documented error.

`FUZZ_ROUNDS=20000 pytest tests/fuzz/test_parsers.py` runs longer. The backup's `test_file.py` fuzzes backups.
"""

import contextlib
import logging
import os
import random
import re
import sqlite3
import threading
import zlib

import msgspec
import pytest

import fdn
from fdn.consensus.storage.database import is_damage
from fdn.errors import Corrupt
from fdn.events.patterns.pattern import Pattern
from fdn.events.patterns.pattern_file import named_sentence
from fdn.keys.authorized import Authorized
from fdn.keys.sealed_secrets import seal
from fdn.registry.instance import Instance
from fdn.registry.match_expressions import parse_match
from fdn.runtime.clocks.cron import Cron
from fdn.runtime.diagnostics.journal import Journal, JournalEntry
from fdn.services.actors.messages import ActorRecord
from fdn.services.alerts.rules import MetricRule
from fdn.services.config.config_tree import SavedTree
from fdn.services.config.local_config import LocalConfig
from fdn.services.config.model import Authorship, ConfigHead, ConfigOverride, ConfigState, next_release
from fdn.services.journal.journal_file import JournalFile
from fdn.services.log import checksums
from fdn.services.log.records import LogBatch, LogMetadata, NewEvent, events_of
from fdn.services.partitions.store import RowReader
from fdn.services.tasks.records import TaskRecord
from fdn.settings import Settings
from tests.unit.fdn.services.config.shop import Shop

ROUNDS = int(os.environ.get("FUZZ_ROUNDS", "300"))
ODD = (
    "",
    " ",
    "\0",
    "\n",
    "\ud800",
    "\u00b2",
    "\u0663",
    "\u0130",
    "-1",
    "0",
    "nan",
    "inf",
    "1e999",
    "9" * 400,
    "9" * 5000,
)
ODD += (*"()[]{}\"'#%*>.,/\\!?-:=_", "L", "W", "1e308", "0.0000001")
ODD_VALUES = (
    None,
    True,
    -1,
    2**63,
    1e308,
    "",
    "@",
    "x",
    [],
    {},
    [[]],
    {"$secret": "!"},
    {"$secret": "aes1:1:ab"},
    seal(1),
)


def mutated_text(rng, samples):
    pieces = re.findall(r"[0-9]+|[a-zA-Z_]+|.", rng.choice(samples), re.DOTALL)
    others = re.findall(r"\S+\s?", " ".join(samples))
    for _ in range(rng.randint(1, 3)):
        at, piece = rng.randrange(len(pieces)), rng.choice(rng.choice((ODD, others)))
        pieces[at] = rng.choice((piece, piece, piece + pieces[at], pieces[at] * rng.choice((2, 450))))[:10_000]
    return "".join(pieces)


def mutated_bytes(rng, data):
    changed = bytearray(data)
    for _ in range(rng.randint(1, 2)):
        at = rng.randrange(len(changed))
        changed[at : at + rng.choice((0, 1, 1, 1, 9))] = rng.choice(
            (rng.randbytes(1), b"\xdd\xff\xff\xff\xff", b"\x91")
        )
    return bytes(changed)


def mutated_value(rng, value):
    """Replace one branch of plain data, so that the encoding stays valid."""
    if not isinstance(value, dict | list) or not value or rng.random() < 0.05:
        return rng.choice(ODD_VALUES)
    changed = value.copy()
    [key] = rng.choices(
        places := [*value] if isinstance(value, dict) else range(len(value)), [len(str(value[it])) for it in places]
    )
    changed[key] = mutated_value(rng, value[key])
    return changed


def fuzz(make, parse, is_refusal, rounds=ROUNDS):
    """Return the number of refused inputs. Fails with one input for each kind of another exception."""
    rng, refused, escaped = random.Random(38), 0, {}
    for _ in range(rounds):
        given = make(rng)
        try:
            parse(given)
        except Exception as error:
            refused += 1
            if not is_refusal(error):
                escaped.setdefault(repr(error)[:40], (repr(error)[:200], ascii(given)[:300]))
    assert not escaped, "\n".join(map(" <- ".join, escaped.values()))
    return refused


def alert_rule(text):
    MetricRule(named_sentence("a", text)).evaluate([])


def permissions(text):
    authorized = Authorized.parse(text)
    authorized.deciding_rule("shop", "read", "a/b")
    authorized.merged_into(text)


def match(text):
    parse_match(text).test(Instance("shop", "n1-1", "n1", version="1.2", labels={"zone": "eu", "cores": "8"}))


def cron(text):
    schedule = Cron(text, "Europe/Berlin")
    assert schedule.first(1.8e9) > 1.8e9


TEXTS = {
    alert_rule: (
        fdn.ConfigError,
        "p99(fdn_message_duration_seconds) > 250ms for 5m by service",
        'rate(errors{service="a"}) / rate(calls) > 5% over 1m where node = n1',
        "slope(fdn_memory_bytes) > 8MiB per hour over 10m",
        "absent(calls) for 1h30m",
        "depth_bytes >= 3",
    ),
    Pattern: (
        fdn.ConfigError,
        "sensors.* holds heat > 80 and unit == 'C' for 5m by subject.1",
        "login.failed 5 times within 1m by user, ip",
        "orders.created where total >= 2.5 then orders.paid within 2d",
        "beat without beat within 30s",
    ),
    permissions: (
        ValueError,  # `read_authorized` and `fdn.keys.put` add the file's name, and raise an error of fdn
        f"# revision 3\nclient shop {'ab' * 32} until 2027-01-31T12:00:00Z\nallow shop read a/*\n",
        "deny @client hold lock/>\ndeny shop write a b/*  # two\n",
        f"node n1 {'cd' * 32} # one\ndeny n1 call billing.>\ndeny @node admin topology.set\nallow shop all >\n",
    ),
    match: (fdn.BadRequest, "gpu & zone != us", '!(version >= 1.2 | cores < 16), zone = "e*"?', "load <= 0.5"),
    cron: (fdn.ConfigError, "*/5 * * * *", "0 30 2 1-15/2 jan,MAR *", "0 0 L * *", "15 9 * * mon#2"),
}


@pytest.mark.parametrize("parse", TEXTS, ids=lambda it: it.__name__)
def test_mutated_text_is_accepted_or_refused_with_the_documented_error(parse):
    kind, *samples = TEXTS[parse]
    for sample in samples:
        parse(sample)
    assert 0 < fuzz(lambda rng: mutated_text(rng, samples), parse, lambda error: isinstance(error, kind)) < ROUNDS


BATCH = LogBatch(index=3, epoch=1, last=7)
EVENTS = msgspec.msgpack.encode([("n1", [NewEvent("orders.a", msgspec.Raw(b"\x01"))])])
STREAM_RECORDS = {
    "row": (checksums.encode_metadata(LogMetadata("orders")), lambda data: checksums.decode_metadata("orders", data)),
    "log": (
        checksums.encode_log(checksums.LogRecord(1, "orders", "u", BATCH, 2)),
        lambda data: checksums.decode_log(1, "orders", "u", data, 2),
    ),
    "id": (checksums.encode_checked("id", 4), lambda data: checksums.decode_checked(data, "the id")),
    "changes": (checksums.with_header_crc(BATCH), lambda data: checksums.verified_changes(BATCH, data)),
    "events": (EVENTS, lambda data: events_of(msgspec.structs.replace(BATCH, events=data))),
}


@pytest.mark.parametrize("name", STREAM_RECORDS)
def test_a_mutated_record_of_a_stream_is_read_or_counts_as_damage(name):
    data, parse = STREAM_RECORDS[name]
    parse(data)
    assert fuzz(lambda rng: mutated_bytes(rng, data), parse, lambda it: isinstance(it, Corrupt) or is_damage(it))


@pytest.mark.parametrize(
    "record", [TaskRecord("t", "waiting", 1, 0, b"\x90", None, b"", 1.0), ActorRecord(version=2)], ids=type
)
def test_no_mutated_row_of_a_partition_reaches_a_task_or_an_actor(record):
    def fail(error):
        raise error

    def read(row):
        database.execute("REPLACE INTO rows_0 VALUES ('k', ?, ?)", row)
        assert msgspec.msgpack.decode(reader.get("k"), type=type(record)) == record

    def mutated(rng):
        odd = rng.choice((None, 0, 1.5, "text", b""))
        return rng.choice(((crc, mutated_bytes(rng, data)), (crc, odd), (odd, data)))

    data = msgspec.msgpack.encode(record)
    crc = zlib.crc32(data, zlib.crc32(b"k", 1))
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE rows_0 (key TEXT UNIQUE, crc INTEGER, value BLOB)")
        reader = RowReader(database, checksums.LogRecord(), threading.Lock(), fail)
        read((crc, data))
        assert fuzz(mutated, read, lambda error: isinstance(error, Corrupt))


def mutated_json(rng, data):
    if rng.random() < 0.3:
        return mutated_bytes(rng, data)
    return msgspec.json.encode(mutated_value(rng, msgspec.json.decode(data)))


def test_no_mutated_file_of_the_configuration_keeps_a_node_from_starting(tmp_path, caplog):
    def start(data):
        (tmp_path / "config.json").write_bytes(data)
        holder = LocalConfig(tmp_path / "config.json", settings, lambda: 0.0)
        with contextlib.closing(holder):
            now = holder.declare(Shop, None).now
            holder.tree.describe("")
            holder.tree.digest()
            return now.batch

    caplog.set_level(logging.CRITICAL, "fdn")
    values = {"shop.batch": 2, "shop.key": seal("k"), "shop.flags@n1": {"a": True}, "fdn.calls.timeout_s": 3.0}
    head = ConfigHead(1, 1, next_release(ConfigHead(), values, Authorship()))
    state = ConfigState(head, {"1": ConfigOverride("shop.open", False, ("n1",), Authorship(), 1e9)})
    data, settings = msgspec.json.encode(SavedTree(node="n1", state=state)), Settings(name="n1")
    assert start(data) == 2
    fuzz(lambda rng: mutated_json(rng, data), start, lambda error: False, ROUNDS // 5)


def test_a_mutated_line_of_the_journal_costs_no_other_line(tmp_path, caplog):
    def load(line):
        (tmp_path / "journal").write_bytes(b"%s\n%s\n%s\n" % (first, line, last))
        JournalFile(tmp_path / "journal", journal := Journal(10, lambda: 1.0)).load()
        journal.write("member", "n1", "later")
        assert {"first", "last", "later"} <= {it.text for it in journal.entries()}

    caplog.set_level(logging.CRITICAL, "fdn")
    first, middle, last = (
        msgspec.json.encode(JournalEntry(1.0, 1000 + number, "member", "n1", text, level="error"))
        for number, text in enumerate(("first", "middle", "last"))
    )
    fuzz(lambda rng: mutated_json(rng, middle), load, lambda error: False)
