"""People and other languages submit, see and steer the tasks of a real node."""

import itertools
import json
import subprocess

import pytest

import fdn.sync
from fdn.cli.root import run
from fdn.testing import ProcessCluster, eventually
from tests.integration.dashboard.test_page import MARKUP, Page
from tests.interop.peers import HERE, why_not
from tools.docs.screenshots import DRAWN, dashboard_url

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    with ProcessCluster() as running:
        # Without the cache, each wake of a workflow is a replay.
        (running.folder / "fdn.toml").write_text('[dashboard]\nlisten = "127.0.0.1:0"\n[tasks]\ncache_bytes_max = 0\n')
        running.start(app="tests.integration.task_tools.app:app")
        yield running


@pytest.fixture
def client(cluster):
    with cluster[0].client() as opened:
        yield opened


@pytest.fixture
def task(cluster, monkeypatch, capfd):
    """Run `fdn task ...` in this process, check its status, and return its output or its error."""
    for name, value in (cluster.environment | {"FDN_JOIN": cluster[0].endpoint, "FDN_CLUSTER": "test"}).items():
        monkeypatch.setenv(name, value)

    def typed(*words, status=0):
        capfd.readouterr()
        assert run(("task", *words)) == status, capfd.readouterr()
        out, err = capfd.readouterr()
        return err if status else json.loads(out) if "--json" in words else out

    return typed


def test_submit_passes_values_as_typed(task, tmp_path):
    for words, expected in [
        (("-5", "other=true"), [-5, True]),
        (("two words", "007"), ["two words", "007"]),
        (('{"a": [1]}',), {"a": [1]}),
        (("https://example.org/?a=b",), "https://example.org/?a=b"),
    ]:
        assert task("submit", "echo", *words, "--wait", "--json") == expected
    (tmp_path / "large").write_bytes(b"x" * 100_000)
    assert task("submit", "echo", "--file", str(tmp_path / "large"), "--id", "large") == "large\n"
    assert task("result", "large", "--bytes") == "x" * 100_000
    assert "`fdn task result` prints it" in task("show", "large")
    assert "other arguments" in task("submit", "echo", "1", "--id", "large", status=8)
    for word, expected in (("12345", "12345"), ("text=1.10", "1.10"), ("true", "true"), ('"7"', "7")):
        assert task("submit", "text", word, "--wait", "--json") == expected


def test_a_time_filter_spares_a_listed_task_that_is_not_due(task):
    task("submit", "remind", "--id", "tomorrow", "--after", "1d")
    filters = ("--name", "remind", "--until", "now", "--json")
    assert [row["id"] for row in task("ls", *filters)] == ["tomorrow"]
    assert task("cancel", *filters, "--dry-run") == []
    assert task("cancel", *filters, "--yes") == {"cancelled": 0}
    assert task("cancel", "--name", "remind", "--since", "1h", "--yes", "--json") == {"cancelled": 1}
    task("forget", "remind", "--yes")


def test_filters_select_what_is_retried(task):
    for name, text in (("a", "no disk"), ("b", "no disk"), ("c", "no route")):
        assert f"LookupError: {text}" in task("submit", "fail", text, "--id", name, "--wait", status=1)
    assert [row["id"] for row in task("ls", "fail", "--state", "FAILED", "--error", "disk", "--json")] == ["b", "a"]
    assert task("ls", "fail", "--until", "1h", "--json") == []
    assert "raise LookupError(text)" in task("show", "c")
    assert len(task("retry", "--error", "no disk", "--dry-run", "--json")) == 2
    assert task("retry", "--error", "no disk", "--json") == {"retried": 2}
    assert task("stats", "fail", "--json")[0]["totals"]["submitted"] == 3
    assert "c is failed" in task("cancel", "c", status=8)
    assert 'did you mean "fail"' in task("ls", "fial", status=4)
    assert "none of" in task("ls", "--state", "faild", status=2)
    assert "--all" in task("retry", status=2)


def test_cancelling_many_needs_a_confirmation(task):
    for _ in range(3):
        task("submit", "nobody", "--after", "1h")
    assert "Cancel 3 tasks?" in task("cancel", "--name", "nobody", status=2)
    for option in ("--name", "--state", "--error", "--node"):  # as from an unset shell variable
        task("cancel", "--all", option, "", "--yes", status=2)
    assert task("cancel", "--name", "nobody", "--yes") == "3 tasks cancelled\n"
    task("forget", "nobody", "--yes")
    task("stats", "nobody", status=4)


def test_submit_many_stores_the_same_tasks_for_each_saved_form(task, client, tmp_path):
    names = ["Ada", "José €", 'say "hi", then go', "007"]
    lines = ["Ada", '["José €"]', '"say ""hi"", then go"', "007", ""]
    for encoding, end in itertools.product(("utf-8", "utf-8-sig"), ("\n", "\r\n", "\r")):
        (tmp_path / "list").write_bytes(end.join(lines).encode(encoding))
        group = f"{encoding}-{end.encode().hex()}"
        task("submit-many", "text", group, str(tmp_path / "list"))
        assert client.tasks.group("text", group).results(timeout=60) == names


def test_submit_many_stores_nothing_of_a_list_with_a_bad_line(task, client, tmp_path):
    (tmp_path / "list").write_text('["Ada"]\n' * 1199 + '["Ada",\n')
    assert "line 1200 of" in task("submit-many", "unchecked", "late", str(tmp_path / "list"), status=2)
    (tmp_path / "list").write_text("Ada\n" * 1199 + "Łukasz\n", encoding="cp1250")
    assert "list:1200: not UTF-8" in task("submit-many", "unchecked", "late", str(tmp_path / "list"), status=2)
    assert client.tasks.list("unchecked") == []


def test_submit_many_counts_the_tasks_that_it_has_stored_before_an_error(task, client, tmp_path):
    client.tasks.submit("halted", ["other"], id="half/500")
    (tmp_path / "list").write_text("Ada\n" * 501)
    assert "the first 500 of 501 tasks" in task("submit-many", "halted", "half", str(tmp_path / "list"), status=8)
    task("cancel", "--name", "halted", "--yes")
    task("forget", "halted", "--yes")


def test_commands_pause_schedule_and_group(task, tmp_path):
    assert task("pause", "echo") == "echo is paused\n"
    first = task("submit", "echo", "1", "--unique", "one", "--expires", "1h")
    assert task("submit", "echo", "2", "--unique", "one", "--debounce", "0") == first
    (tmp_path / "calls").write_text("[1, 2]\n\nword\n")
    for _ in range(2):
        assert task("submit-many", "echo", "pair", str(tmp_path / "calls")) == "the group pair has 2 tasks\n"
    assert task("group", "echo", "pair", "--json")["waiting"] == 2
    assert task("resume", "echo") == "echo is resumed\n"
    assert (task("result", first.strip(), "--json"), task("result", "pair/0", "--json")) == (2, [1, 2])
    task("schedule", "echo", "acme", "other=7", "--id", "acme", "--cron", "@daily")
    assert [(it["id"], it["kwargs"]) for it in task("schedules", "--json")] == [("acme", {"other": 7})]
    task("unschedule", "echo", "acme")
    assert "has no schedule" in task("unschedule", "echo", "acme", status=4)
    assert task("submit", "doze", "--wait", "--json") == "cleaned up"


def test_the_list_of_schedules_points_at_the_declared_ones(capfd):
    app = fdn.App()

    @app.task(cron="@yearly")
    async def report() -> None:
        pass

    with fdn.sync.Node(app, data_dir=":temp:") as node:
        eventually("the schedule is known", lambda: any(it.schedule for it in node.tasks.counts()), 60)
        assert run(("task", "schedules", "--join", node.endpoint)) == 0
    assert "`fdn task stats` shows the schedules" in capfd.readouterr().err


def test_node_js_submits_a_task_and_reads_its_result(cluster):
    if why_not("node"):
        pytest.skip(why_not("node"))

    def submit(*words):
        command = ["node", HERE / "node" / "tasks.js", cluster[0].endpoint, "test", *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert json.loads(submit("echo", '{"a": 1}', "2.5").stdout) == [{"a": 1}, 2.5]
    failed = submit("fail", '"no luck"')
    assert (failed.returncode, failed.stderr) == (1, "fail failed: LookupError: no luck\n")


def test_commands_signal_resume_and_repeat_workflows(task, client):
    run = client.submit("deliver")
    task("signal", run.id, "address", "nowhere")
    eventually("the workflow has failed", lambda: run.status() == "failed")
    assert "not parked" in task("resume", run.id, status=8)
    before = run.steps()
    assert task("retry", run.id, "--step", "label") == "1 task retried\n"
    eventually("it has failed again", lambda: run.status() == "failed")
    assert [new == old for new, old in zip(run.steps(), before, strict=True)] == [True] * 4 + [False] * 3
    run = client.submit("deliver")
    task("signal", run.id, "address", "street=Elm", "number=7")
    assert run.result(30) == {"street": "Elm", "number": 7}
    assert task("query", run.id, "items", "--json") == ["tea", "cups"]
    assert run.id in task("ls", "--label", "kind=parcel")
    assert 'arguments: item="cups"\n    result:    4\n    key: ' in task("show", run.id)
    assert "ZeroDivisionError" in task("update", "i1", "number", "0", "--name", "invert", "--start", "[]", status=1)
    assert task("update", "i1", "number", "4") == "0.25\n"
    run = client.submit("unsteady")
    eventually("the workflow waits", lambda: run.status() == "scheduled")
    task("signal", run.id, "go")
    eventually("the workflow is parked", lambda: "parked" in run.info().error)
    assert task("resume", "--all", "--force", "--json") == {"resumed": 1}
    run.result(30)


@pytest.mark.long
def test_the_page_shows_and_steers_tasks(cluster, client):
    running, waiting = client.submit("linger"), client.submit("linger")
    failed = client.submit("fail", MARKUP)
    eventually("the task has failed", lambda: failed.status() == "failed")
    with Page() as page:
        page.emulate()
        page.open(f"{dashboard_url(cluster)}#tasks")
        page.wait(DRAWN)
        page.shows("3 of 10", "pages", "1 at once", MARKUP)
        page.visit(f"task?id={failed.id}")
        page.shows("Traceback (most", json.dumps(MARKUP))
        ended_at = failed.info().finished_at
        page.confirm("Retry")
        eventually("it has failed again", lambda: failed.info().finished_at > ended_at)
        page.visit("tasks?name=linger&state=waiting")
        page.confirm("Cancel all")
        assert (running.status(), waiting.status()) == ("running", "cancelled")
        page.visit("tasks?name=linger")
        page.confirm("Cancel", row="pages")
        assert running.status() == "cancelled"
        client.tasks.submit_many("echo", [(1,), (2,)], group="shown")
        page.visit("tasks?name=echo&group=shown")
        page.shows("2 of 2")
        page.confirm("Add schedule", id="acme", when="1h", arguments='["Acme Ltd"]')
        page.shows("Acme Ltd", "1 stored schedule")
        page.confirm("Delete")
        page.confirm("Pause")
        page.shows("paused")
        page.confirm("Resume")
        assert [(it.schedules, it.paused_at) for it in client.tasks.counts("echo")] == [(0, 0)]
        flow = client.submit("deliver")
        page.visit(f"task?id={flow.id}")
        page.shows("waits for signal address", "kind=parcel", 'item="cups"')
        page.confirm("Signal", value="nowhere")
        eventually("the workflow has failed", lambda: flow.status() == "failed")
        page.shows("Time line", "no such street")
        slept_at = flow.steps()[2].started_at
        page.confirm("Retry from here", row="sleep")
        eventually(
            "it has slept again", lambda: any(it.kind == "sleep" and it.started_at > slept_at for it in flow.steps())
        )
        assert not page.errors
        assert not page.violations()


def test_a_replaced_schedule_names_its_waiting_task(task, client, capfd):
    task("schedule", "export", "old", "--id", "a", "--every", "0.1s")
    eventually("a run waits", lambda: client.tasks.list("export", state="waiting"))
    assert run(("task", "schedule", "export", "new", "--id", "a", "--every", "1h")) == 0
    assert "note: the waiting task a@" in capfd.readouterr().err
    task("forget", "export", "--yes")
