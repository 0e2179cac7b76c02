"""The mechanism of warnings and `strict`. The tests of each feature cover its own warnings."""

import re

import pytest

import fdn
from fdn.testing import Cluster, virtual
from fdn.warnings import WarningKind, log, messages
from fdn.warnings.kinds import AREAS, kinds_of
from fdn.warnings.log import WarningLog

KIND = WarningKind(id="sample_id", harm="An option is ignored.", remedy="pass size=", is_refused=True)
ADDRESS = "tcp://127.0.0.1:1"  # a client dials only at its first request


@pytest.fixture(autouse=True)
def declared(monkeypatch):
    monkeypatch.setattr(messages, "SAMPLE", KIND, raising=False)


def test_each_kind_has_an_id_of_its_own():
    ids = [kind.id for area in AREAS for kind in kinds_of(area)]
    assert len(ids) == len(set(ids))
    assert all(re.fullmatch(r"[a-z]+(_[a-z]+)+", it) for it in ids)


def test_a_warning_is_logged_once_for_each_place(caplog):
    warnings = WarningLog()
    for place in ("task a", "task b", "task a"):
        warnings.warn_or_refuse(KIND, place, "count= is ignored")
    assert caplog.messages == [f"task {it}: count= is ignored; pass size= [fdn warning sample_id]" for it in "ab"]
    assert [it.numbers["times"] for it in warnings.problems()] == [2, 1]


def test_generated_places_are_bounded_and_hide_no_other_kind(caplog):
    warnings = WarningLog()
    for number in range(10 * log.PLACES_MAX):
        warnings.warn(KIND, f"task {number}", "x" * 10_000)
    warnings.warn(KIND._replace(id="other_id"), "task\x1b[2J\nforged", "ignored")
    assert len(caplog.messages) == log.PLACES_MAX + 2
    assert "the log omits the others" in caplog.messages[-2]
    assert caplog.messages[-1].startswith("task\ufffd[2J\n    forged")
    assert max(map(len, caplog.messages)) < 1000
    assert len(warnings.problems()) == log.NOTICES_MAX


def test_strict_refuses_each_time_but_only_before_an_effect(caplog):
    warnings = WarningLog(is_strict=True)
    for _ in range(2):
        with pytest.raises(fdn.Conflict, match=r"task a: ignored .*pass size=") as refused:
            warnings.warn_or_refuse(KIND, "task a", "ignored", fdn.Conflict)
        assert refused.value.facts["warning"] == "sample_id"
    warnings.warn(KIND, "task a", "ignored")
    assert len(caplog.messages) == 1


def test_an_id_that_is_off_is_neither_logged_nor_refused(caplog):
    warnings = WarningLog(is_strict=True, off=["sample_id"])
    warnings.warn_or_refuse(KIND, "task a", "ignored")
    assert caplog.messages == warnings.problems() == []


@pytest.mark.parametrize("client", [fdn.Client, fdn.sync.Client])
@pytest.mark.parametrize(
    ("variables", "options", "refuses"),
    [
        ({}, {}, False),
        ({}, {"strict": True}, True),
        ({"FDN_STRICT": ' "Yes" '}, {}, True),
        ({"FDN_STRICT": "1"}, {"strict": False}, False),
        ({"FDN_STRICT": "1", "FDN_WARNINGS_OFF": '["Sample-Id"]'}, {}, False),
        ({}, {"strict": True, "warnings_off": "sample_id"}, False),
        ({}, {"strict": True, "warnings_off": "a_deleted_warning"}, True),
    ],
)
def test_a_client_takes_arguments_before_variables(monkeypatch, client, variables, options, refuses):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert client(ADDRESS, **options)._port.warnings.refuses(KIND) is refuses


@pytest.mark.parametrize("make", [fdn.Node, lambda **options: fdn.Client(ADDRESS, **options)])
@pytest.mark.parametrize("options", [{"warnings_off": True}, {"strict": "maybe"}])
def test_a_misspelt_setting_is_named(make, options):
    with pytest.raises(fdn.ConfigError, match=next(iter(options))):
        make(**options)


@virtual
async def test_warnings_of_nodes_are_one_notice_that_fails_no_check_and_ends(monkeypatch):
    monkeypatch.setattr(log, "NOTICE_S", 100)
    async with Cluster(2) as cluster:
        for node in cluster.nodes:
            node._port.warnings.warn(KIND, "task a", "ignored")
        problems = await cluster[0].problems.ls()
        (notice,) = problems
        assert (notice.id, notice.level, notice.sources) == ("code_warning:sample_id/task a", "notice", ("n1", "n2"))
        assert not problems
        assert not notice.unready
        assert not cluster[0].settings.section("alerts").alerts_for(notice.kind, notice.level)
        await cluster.advance(101)
        assert list(await cluster[0].problems.ls()) == []
