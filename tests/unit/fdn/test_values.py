"""Each kind of value against each place that reads it. A cell gives the meant value, or a message with the cause."""

import asyncio
import datetime
import json
import time
from types import SimpleNamespace

import click
import pytest

import fdn
from fdn.cli.arguments import fields_of, is_field
from fdn.cli.cluster_queries import format_clock
from fdn.cli.root import run
from fdn.coordination.key_value.kv_validation import ttl_seconds
from fdn.events.patterns.grammar import parse_pattern
from fdn.events.patterns.pattern_file import NamedSentence
from fdn.services.alerts.rules import MetricRule, load_rules
from fdn.services.alerts.settings import AlertSettings
from fdn.services.config.layers import effective_values, local_layers
from fdn.services.config.schema import ConfigSchema
from fdn.settings import value_of
from fdn.settings.config_file import load
from fdn.testing import Cluster, virtual
from fdn.values.time_parsing import read_moment

DAY, MIB = 86_400, 2**20
NOW = datetime.datetime(2026, 12, 25, 20, 0).timestamp()
SELECTOR, RULE = "k8s://shop?selector=app=shop,tier=web", "backlog: jobs_waiting > 100 by queue, node"


class Refused(tuple):
    """The words that the message must have."""

    def __new__(cls, *words):
        return super().__new__(cls, words)


class Replica(fdn.Config):
    host: str = "localhost"
    timeout_s: float = 1.0


class Archive(fdn.Config):
    keep: datetime.timedelta = datetime.timedelta(1)
    timeout: datetime.timedelta = datetime.timedelta(1)
    cache_bytes: int = 0
    names: tuple[str, ...] = ()
    replica: Replica | None = None


def at(*fields, **more):
    return datetime.datetime(*fields, **more).timestamp()


def rule(text):
    return MetricRule(NamedSentence("r", text))


def live(**variables):
    schema = ConfigSchema(Archive)
    env = {f"FDN_CONFIG__ARCHIVE__{name.upper()}": text for name, text in variables.items()}
    return schema.build(effective_values(local_layers(schema, [], env)))


def flag(*words):
    """The value that a command's last option gets."""
    from fdn.cli.root import root

    command, context = root, click.Context(root)
    while isinstance(command, click.Group):
        command, words = command.get_command(context, words[0]), words[1:]
    option = next(each for each in command.params if words[-2] in each.opts)
    return command.make_context("fdn", list(words)).params[option.name]


def stream_flag(name, text):
    from fdn.services.streams.commands.stream import _limits

    return _limits({name: flag("stream", "create", "o", f"--{name.replace('_', '-')}", text)})[name]


def in_file(key, value, folder):
    section, _, name = key.rpartition(".")
    subjects = 'subjects = ["o.>"]\n' * key.startswith("streams")
    (folder / "fdn.toml").write_text(f"[{section}]\n{subjects}{name} = {json.dumps(value)}\n")
    return setting(load(files=[folder / "fdn.toml"]).settings, key)


def in_variable(key, text):
    env = {"FDN_STREAMS__O__SUBJECTS": "o.>", f"FDN_{key.upper().replace('.', '__')}": text}
    return setting(load(env=env, files=[]).settings, key)


def setting(settings, key):
    return getattr(settings.streams["o"], key.split(".")[2]) if key.startswith("streams") else value_of(settings, key)


def moment_flag(*words):
    return read_moment("since", flag(*words), NOW)


PLACES = {
    "retention": {
        "flag": lambda text, _: stream_flag("keep", text),
        "flag of a silence": lambda text, _: flag("alerts", "silence", "--for", text),
        "flag of a key": lambda text, _: ttl_seconds(flag("kv", "put", "k", "v", "--ttl", text)),
        "flag of a query": lambda text, _: flag("metrics", "query", "--last", text),
        "file": lambda text, folder: in_file("streams.o.keep", text, folder),
        "variable": lambda text, _: in_variable("streams.o.dedup_window", text),
        "live variable": lambda text, _: live(keep=text).keep.total_seconds(),
        "pattern": lambda text, _: parse_pattern(f"a then b within {text}").seconds,
        "Python": lambda text, _: fdn.StreamSettings(subjects=("o.>",), keep=text).keep,
    },
    "duration": {
        "flag": lambda text, _: flag("config", "override", "a.b=1", "--for", text),
        "file": lambda text, folder: in_file("calls.timeout_s", text, folder),
        "variable": lambda text, _: in_variable("calls.timeout_s", text),
        "live variable": lambda text, _: live(timeout=text).timeout.total_seconds(),
        "rule": lambda text, _: rule(f"rate(x) > 1 over {text}").query.last_s,
        "threshold in seconds": lambda text, _: rule(f"p99(x_seconds) > {text}")._test.value,
        "pattern": lambda text, _: parse_pattern(f"a holds x > 1 for {text}").seconds,
        "Python": lambda text, _: fdn.Settings(stop_timeout_s=text).stop_timeout_s,
    },
    "size": {
        "flag": lambda text, _: stream_flag("bytes_max", text),
        "file": lambda text, folder: in_file("streams.o.bytes_max", text, folder),
        "variable": lambda text, _: in_variable("streams.o.bytes_max", text),
        "live variable": lambda text, _: live(cache_bytes=text).cache_bytes,
        "rule": lambda text, _: rule(f"rss_bytes > {text}")._test.value,
        "pattern": lambda text, _: parse_pattern(f"a holds free_bytes < {text} for 1m").holds[0].value,
        "Python": lambda text, _: fdn.StreamSettings(subjects=("o.>",), bytes_max=text).bytes_max,
    },
    "threshold": {
        "rule": lambda text, _: rule(f"orders > {text}")._test.value,
        "rule in a variable": lambda text, _: rule(in_variable("alerts.rules", f"r: x > {text}")[0][2:])._test.value,
        "pattern": lambda text, _: parse_pattern(f"a where amount > {text} then b within 1m").steps[0].where[0].value,
    },
    "moment": {
        "replay": lambda text, _: moment_flag("stream", "replay", "o", "--since", text),
        "match": lambda text, _: moment_flag("stream", "match", "o", "--since", text),
        "story": lambda text, _: moment_flag("events", "story", "o", "--since", text),
        "journal": lambda text, _: moment_flag("journal", "--since", text),
        "alerts": lambda text, _: moment_flag("alerts", "history", "--since", text),
        "Python": lambda text, _: read_moment("since", text, NOW),
    },
    "list": {
        "variable": lambda text, _: in_variable("tags", text),
        "live variable": lambda text, _: live(names=text).names,
    },
    "sources": {
        "variable": lambda text, _: in_variable("discovery.sources", text),
    },
    "rules": {
        "variable": lambda text, _: in_variable("alerts.rules", text),
    },
}
VALUES = {
    "retention": {"6M": Refused("6m", "180d"), "6m": 360, "180D": 180 * DAY, "1H30M": 5400, "6 Min": 360},
    "duration": {"5M": 300, "250ms": 0.25, "1m30s": 90, "90": 90},
    "size": {"8MiB": 8 * MIB, "8mib": 8 * MIB, "4096": 4096, "8M": Refused("8MiB"), "8m": Refused("8MiB")},
    "threshold": {"1M": Refused("1000000", "1min"), "2.5": 2.5, "5%": 0.05, "1e6": 1e6, "1,000": Refused("1,000")},
    "moment": {
        "0": 0,
        "2h": NOW - 7200,
        "2 Hours ago": NOW - 7200,
        "3600": NOW - 3600,
        "31536000": NOW - 365 * DAY,
        "now": NOW,
        "inf": 0,
        "yesterday": at(2026, 12, 24),
        "20261224": at(2026, 12, 24),
        "202612241430": at(2026, 12, 24, 14, 30),
        "20261224-143005": at(2026, 12, 24, 14, 30, 5),
        "14:30": at(2026, 12, 25, 14, 30),
        "2:30pm": at(2026, 12, 25, 14, 30),
        "14:30:05.250": at(2026, 12, 25, 14, 30, 5) + 0.25,
        "2026-12-24 14:30:05,250": at(2026, 12, 24, 14, 30, 5) + 0.25,
        "2026-12-24 18.30": at(2026, 12, 24, 18, 30),
        "2026-12-24T143005Z": at(2026, 12, 24, 14, 30, 5, tzinfo=datetime.UTC),
        "2026-12-24+01:00": at(2026, 12, 23, 23, tzinfo=datetime.UTC),
        "2026-12-24T09:00-05:00": at(2026, 12, 24, 14, tzinfo=datetime.UTC),
        "3 Sept 14:30:05": at(2026, 9, 3, 14, 30, 5),
        "1700000000.5": 1.7e9 + 0.5,
        "journal:ab-n1": "ab-n1",
        "1M": Refused("1m", "30d"),
        "1M ago": Refused("1m", "30d"),
        "2030": Refused("2030-01-01", "33m50s"),
        "20261327": Refused("date", "ago"),
        "2026-12-24-05:00": Refused("time of day", "time zone"),
        "99999999999": Refused("century"),
        "1800000000000": Refused("seconds since 1970"),
        "2027-13-01": Refused("date"),
        "25:00": Refused("14:30"),
        "": Refused("date"),
    },
    "list": {
        "a=1, b=2,": ("a=1", "b=2"),
        '"a=1,2",b': ("a=1,2", "b"),
        '["a=1,2", "b"]': ("a=1,2", "b"),
        "[]": (),
    },
    "sources": {
        SELECTOR: (SELECTOR,),
        f"n1:1,n2:7400,{SELECTOR},dns://n3": ("n1:1", "n2:7400", SELECTOR, "dns://n3"),
        f"['{SELECTOR}']": (SELECTOR,),
    },
    "rules": {RULE: (RULE,), f"{RULE}, hot: celsius > 80": (RULE, "hot: celsius > 80"), json.dumps([RULE]): (RULE,)},
}


@pytest.mark.parametrize(("kind", "place"), [(kind, place) for kind in PLACES for place in PLACES[kind]])
def test_each_cell_gives_the_meant_value_or_the_cause(kind, place, tmp_path):
    for text, meant in VALUES[kind].items():
        if isinstance(meant, Refused):
            with pytest.raises((fdn.Error, click.BadParameter)) as refusal:
                PLACES[kind][place](text, tmp_path)
            assert all(word in str(refusal.value) for word in meant), (text, refusal.value)
        else:
            assert PLACES[kind][place](text, tmp_path) == meant, text


@pytest.mark.parametrize(
    ("value", "moment"),
    [
        (0, 0),
        (60, NOW - 60),
        (2030, NOW - 2030),
        (20261224, at(2026, 12, 24)),
        (datetime.timedelta(1), NOW - DAY),
        (datetime.date(2026, 12, 24), at(2026, 12, 24)),
        ({"at": 1.7e9}, 1.7e9),
        *((value, None) for value in (-1, True, float("nan"), 1.8e12, {}, [])),
    ],
)
def test_moments_that_are_not_text(value, moment):
    if moment is None:
        with pytest.raises(fdn.BadRequest, match="since="):
            read_moment("since", value, NOW)
    else:
        assert read_moment("since", value, NOW) == moment


@pytest.mark.parametrize("age_s", [0.0004, 3 * DAY])
def test_a_period_from_a_printed_time_to_itself_includes_the_record(age_s):
    now = time.time()
    printed = format_clock(now - age_s)
    assert read_moment("since", printed, now) - 1e-6 <= now - age_s <= read_moment("until", printed, now) + 1e-6


@pytest.mark.parametrize(
    ("word", "value"),
    [("version=1.10", "1.10"), ("apiVersion=2.50", "2.50"), ("x=1234e56", "1234e56"), ("price=19.90", 19.9),
     ("version=1.5", 1.5), ("version:=1.10", 1.1), ("rate=1e-3", 0.001), ("note=", "")],
)  # fmt: skip
def test_a_field_on_the_command_line_keeps_its_digits(word, value):
    assert list(fields_of([word]).values()) == [value]


def test_base64_is_no_field():
    assert [is_field(word) for word in ("dGVzdA==", "dGVzdDE=", "comment=", "key=")] == [False, False, True, True]


def test_variables_reach_any_table_and_optional_sections():
    env = {"FDN_SERVICES": '{"*": {"retries": 2}}', "FDN_STREAMS": '{"Orders-EU": {"subjects": ["o.>"], "keep": "1d"}}'}
    settings = load(env=env, files=[]).settings
    assert (settings.services["*"].retries, settings.streams["Orders-EU"].keep) == (2, DAY)
    assert live().replica is None
    assert live(replica__host="db2", replica__timeout_s="2m").replica == Replica(host="db2", timeout_s=120)
    with pytest.raises(fdn.ConfigError, match="REPLICA__TIMEOUT_S"):
        live(replica__timeout_s="soon")


@pytest.mark.parametrize(
    ("written", "runs_as"),
    [
        ("x > 1 for 1m by a for 2m", "x > 1 by a for 2m"),
        ("x > 1 by a by b", "x > 1 by b"),
        ("x > 1 where s = a and s = b", "x > 1 where s = b and s = b"),
        ("x > 1 where s = a where s = b", "x > 1 where s = b where s = b"),
        ("rss_bytes > 800M", None),
        ("a then b within 5M by user", "a then b within 5m by user"),
        ("a,b then c within 1m", None),
    ],
)
def test_an_ambiguous_sentence_is_refused_but_stops_no_node(written, runs_as):
    settings, told = AlertSettings(**{"patterns" if "within" in written else "rules": (f"r: {written}",)}), []
    with pytest.raises(fdn.ConfigError, match=r"twice|ambiguous|comma"):
        load_rules(settings)
    rules, patterns = load_rules(settings, lambda name, error: told.append(name))
    running = [each.entry.when for each in rules] + [entry.when for entry, _ in patterns]
    assert told == ["r"]
    assert [" ".join(text.split()) for text in running] == ([runs_as] if runs_as else [])


def test_punctuation_joins_neither_a_subject_nor_a_value():
    first, second = parse_pattern('"a.b" where vendor == 3M, then c, within 1m').steps
    assert (first.subject, first.where[0].value, second.subject) == ("a.b", "3M", "c")


def test_a_field_that_no_event_has_is_reported(caplog):
    events = [SimpleNamespace(subject="a", payload=payload, at=1.0) for payload in ({}, {"coupon": 1})]
    list(fdn.Pattern("a where coupon == 1 then a where amuont > 1 within 1m").scan(events))
    assert ["amuont" in record.message for record in caplog.records] == [True]


def test_months_are_refused_before_any_request_is_sent(capsys):
    assert run(["stream", "update", "o", "--max-age", "6M", "--join", "memory://nowhere"]) == 2
    assert "180d" in capsys.readouterr().err


@virtual
async def test_a_running_node_reports_each_name_that_matches_nothing(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("FDN_CONFIG__ARCHIV__CACHE_BYTES", "1")
    rules = ("big: fdn_process_rss_bytes > 800M", "wrong: fdn_process_threads > 0 by noed")
    alerts = AlertSettings(notify="always", rules=rules, patterns=("typo: a.b where amuont > 1 2 times within 1m",))
    streams = {"a": {"subjects": ("a.>",)}}
    async with Cluster(1, data_dir=str(tmp_path), parts={"alerts": alerts}, streams=streams) as cluster:
        node = cluster[0]
        node.config(Archive)
        await asyncio.sleep(5)
        await node.subscribe("a.b", lambda _: None, durable="g", ordered_by="custmer")
        await node.publish("a.b", {"amount": 2, "customer": 1})
        await asyncio.sleep(30)
        notes = (await node.ask(node.name, "fdn.alerts.ls", {}))["problems"]
        unread = (await node.ask(node.name, "fdn.config.drift", {}))["unread"]
        assert "rule_refused" in repr(await node.problems.ls())
    assert all(word in notes[name] for name, word in (("big", "800MiB"), ("wrong", "noed"), ("typo", "amuont")))
    assert [it["path"] for it in unread] == ["archiv"]
    assert "did you mean archive?" in caplog.text
    assert "no event has had the field custmer" in caplog.text


def test_a_label_that_stands_twice_in_a_query_is_refused(capsys):
    assert run(["metrics", "query", "jobs", "--where", "queue=a", "--where", "queue=b"]) == 2
    assert "stands twice" in capsys.readouterr().err
