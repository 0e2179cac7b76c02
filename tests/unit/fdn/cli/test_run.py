import contextlib
import json
import sys
from pathlib import Path
from typing import Any

import pytest

from fdn.cli.node_launcher import _taken_port_note
from fdn.cli.root import run
from fdn.hosting import node_main
from fdn.hosting.processes import node_supervisor
from fdn.hosting.processes.node_supervisor import WorkerOptions, WorkerReporter
from fdn.node import Node
from fdn.runtime.membership.identity import establish_identity
from fdn.settings import Settings


@pytest.fixture(autouse=True)
def _put_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fdn.cli.app_import.yielding_to_basic_config", lambda *_, **__: contextlib.nullcontext())
    monkeypatch.setattr("fdn.hosting.process_tuning.settle_process", lambda: None)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "modules", dict(sys.modules))
    Path("shop_of_this_test.py").write_text(
        "import fdn\napp = fdn.App('shop')\n\n\ndef make() -> fdn.App:\n    return app\n"
    )


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[Node]:
    """Nodes that would have run in this process."""
    nodes: list[Node] = []

    def run_node(node: Node, **hooks: Any) -> int:
        nodes.append(node)
        return 0

    monkeypatch.setattr(node_main, "run_node", run_node)
    return nodes


@pytest.fixture
def ordered(monkeypatch: pytest.MonkeyPatch) -> list[WorkerOptions]:
    """What would have been supervised; it says that it is ready, and ends."""
    orders: list[WorkerOptions] = []

    async def supervise(order: WorkerOptions, voice: WorkerReporter) -> int:
        orders.append(order)
        voice.ready([{"event": "ready", "name": plan.name, "pid": 1, "endpoint": "tcp://h:1"} for plan in order.plans])
        return 0

    monkeypatch.setattr(node_supervisor, "supervise", supervise)
    return orders


def words(order: WorkerOptions) -> list[dict[str, str]]:
    """The options of each worker."""
    return [
        dict(word.removeprefix("--").split("=", 1) for word in plan.arguments if word.startswith("--") and "=" in word)
        for plan in order.plans
    ]


def test_one_worker_is_this_process(started: list[Node], ordered: list[WorkerOptions]) -> None:
    assert run(["run", "shop_of_this_test:app", "--name", "n1", "--alone"]) == 0
    assert run(["run", "shop_of_this_test:make"]) == 0
    assert [(node.settings.name, len(node._apps)) for node in started] == [("n1", 1), ("", 1)]
    assert ordered == []


def test_workers_have_names_ports_and_folders_of_their_own(
    ordered: list[WorkerOptions], capsys: pytest.CaptureFixture[str]
) -> None:
    flags = ["--name", "n", "--bind", "tcp://127.0.0.1:7400+", "--data-dir", "d", "--cluster", "c", "-j", "h:1"]
    assert run(["run", "shop_of_this_test:app", "--workers", "3", *flags]) == 0
    (order,) = ordered
    assert order.seeds == ("tcp://h:1",)
    assert order.watch is None
    assert words(order) == [
        {"name": f"n-{number}", "bind": f"tcp://127.0.0.1:{port}+", "data-dir": f"d/n-{number}", "cluster": "c"}
        for number, port in ((1, 7400), (2, 7404), (3, 7408))
    ]
    assert all(plan.arguments[:2] == ("node", "run") for plan in order.plans)
    assert all(plan.arguments[-1] == "shop_of_this_test:app" for plan in order.plans)
    assert capsys.readouterr().out.splitlines()[0] == "worker n-1 is ready at tcp://h:1 (pid 1)"


def test_workers_serve_outside_callers_on_ports_of_their_own(ordered: list[WorkerOptions]) -> None:
    where = ["--http", "127.0.0.1:7480", "--dns", "127.0.0.1:7453+"]
    assert run(["run", "shop_of_this_test:app", "--workers", "2", *where]) == 0
    assert [(each["http"], each["dns"]) for each in words(ordered[0])] == [
        ("127.0.0.1:7480", "127.0.0.1:7453+"),
        ("127.0.0.1:7481", "127.0.0.1:7454+"),
    ]


def test_ephemeral_ports_and_a_name_that_stays(ordered: list[WorkerOptions]) -> None:
    assert run(["run", "shop_of_this_test:app", "--workers", "2", "--bind", "tcp://127.0.0.1:0"]) == 0
    first, second = words(ordered[0])
    assert first["bind"] == second["bind"] == "tcp://127.0.0.1:0"
    assert first["name"].removesuffix("-1") == second["name"].removesuffix("-2")
    assert "data-dir" not in first


def test_a_single_worker_takes_its_name_from_its_key_or_its_data_dir(ordered: list[WorkerOptions]) -> None:
    assert run(["keys", "init"]) == run(["keys", "issue", "n1"]) == 0
    establish_identity("n2", "d").release()
    assert run(["run", "shop_of_this_test:app", "--supervise", "--key-file", "keys/n1.key"]) == 0
    assert run(["run", "shop_of_this_test:app", "--reload", "--data-dir", "d"]) == 0
    assert [words(order)[0]["name"] for order in ordered] == ["n1", "n2"]


def test_unnamed_workers_return_to_their_folders(ordered: list[WorkerOptions]) -> None:
    for name in ("old-1", "old-2", "old-3"):
        establish_identity(name, f"d/{name}").release()
    running_one = establish_identity("other-1", "d/other-1")
    assert run(["run", "shop_of_this_test:app", "--workers", "2", "--data-dir", "d"]) == 0
    running_one.release()
    assert [it["data-dir"] for it in words(ordered[0])] == ["d/old-1", "d/old-2"]


@pytest.mark.parametrize(
    ("flags", "folders"),
    [
        (["--workers", "2", "--name", "n"], ["n/n-1", "n/n-2"]),
        (["--reload"], ["port-7400"]),
        (["--supervise", "--bind", "127.0.0.1:0"], [""]),
        (["--workers", "2", "--stateless"], ["", ""]),
    ],
)
def test_workers_are_given_their_default_folders(
    flags: list[str], folders: list[str], ordered: list[WorkerOptions]
) -> None:
    assert run(["run", "shop_of_this_test:app", *flags]) == 0
    expected = [it and str(Path("fdn-data/fdn", it).absolute()) for it in folders]
    assert [plan.default_folder for plan in ordered[0].plans] == expected
    assert not any("data-dir" in it for it in words(ordered[0]))


@pytest.mark.parametrize("folder", ["", "given"])
def test_a_worker_takes_the_default_folder_that_it_is_given(
    folder: str, started: list[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FDN_DEFAULT_FOLDER", folder)
    assert run(["node", "run", "--name", "n-1"]) == 0
    assert (started[0].settings.data_dir, started[0]._has_default_folder) == (folder, bool(folder))


def test_workers_do_not_start_empty_beside_those_of_a_killed_command(ordered: list[WorkerOptions]) -> None:
    ending = establish_identity("old-1", "fdn-data/fdn/port-7400/old-1")
    assert run(["run", "shop_of_this_test:app", "--workers", "2"]) == 0
    ending.release()
    assert [plan.name for plan in ordered[0].plans] == ["old-1", "old-2"]


def test_each_worker_makes_its_own_temporary_folder(ordered: list[WorkerOptions]) -> None:
    assert run(["run", "shop_of_this_test:app", "--workers", "2", "--data-dir", ":temp:"]) == 0
    assert [it["data-dir"] for it in words(ordered[0])] == [":temp:"] * 2


def test_workers_get_a_context_that_precedes_the_command(ordered: list[WorkerOptions]) -> None:
    assert run(["context", "add", "prod", "127.0.0.1:1"]) == 0
    assert run(["--context", "prod", "run", "shop_of_this_test:app", "--supervise"]) == 0
    assert words(ordered[0])[0]["context"] == "prod"


def test_reload_watches_the_source(ordered: list[WorkerOptions], tmp_path: Path) -> None:
    Path("inner_of_this_test").mkdir()
    Path("inner_of_this_test/__init__.py").write_text("")
    assert run(["run", "shop_of_this_test:app", "--reload", "--name", "n"]) == 0
    assert run(["run", "inner_of_this_test.app:app", "--reload"]) == 0
    assert [plan.name for plan in ordered[0].plans] == ["n"]
    assert [order.watch for order in ordered] == [[Path.cwd()], [Path.cwd()]]


def test_source_that_lies_elsewhere(
    ordered: list[WorkerOptions], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    elsewhere = tmp_path / "elsewhere" / "far_of_this_test"
    elsewhere.mkdir(parents=True)
    (elsewhere / "__init__.py").write_text("")
    monkeypatch.syspath_prepend(str(elsewhere.parent))
    assert run(["run", "far_of_this_test.app:app", "--reload"]) == 0
    assert ordered[0].watch == [elsewhere]


def test_one_line_for_programs(ordered: list[WorkerOptions], capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["run", "shop_of_this_test:app", "--workers", "2", "--name", "n", "--json"]) == 0
    (line,) = capsys.readouterr().out.splitlines()
    said = json.loads(line)
    assert said["event"] == "ready"
    assert said["workers"] == [{"name": f"n-{number}", "pid": 1, "endpoint": "tcp://h:1"} for number in (1, 2)]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ((), "MODULE:APP"),
        (("shop_of_this_test",), "expected MODULE:APP"),
        (("shop_of_this_tset:app",), "did you mean"),
        (("shop_of_this_tset:app", "--workers", "2"), "did you mean"),
        (("shop_of_this_test:nothing",), "it has app"),
        (("shop_of_this_test:app", "--workers", "0"), "--workers"),
        (("shop_of_this_test:app", "--alone", "-j", "h:1"), "--alone"),
        (("shop_of_this_test:app", "--bind", "tcp://0.0.0.0:0"), "--insecure"),
        (
            (
                *("shop_of_this_test:app", "--workers", "2", "--advertise"),
                "coordination=tcp://h:1,gossip=tcp://h:2,data=tcp://h:3,events=tcp://h:4",
            ),
            "give it a host",
        ),
    ],
)
def test_mistakes_are_found_before_anything_starts(
    arguments: tuple[str, ...],
    said: str,
    started: list[Node],
    ordered: list[WorkerOptions],
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(["run", *arguments]) == 2
    out, err = capsys.readouterr()
    assert (out, started, ordered) == ("", [], [])
    assert said in err


@pytest.mark.parametrize(
    ("with_data", "without_data", "flags", "said"),
    [
        ("d", "", "--workers 2", "leave out --workers"),
        ("d", "d/n-1", "--workers 2", "leave out --workers"),
        ("d/n-1 d/n-2", "", "", "--workers 2"),
        ("d/n-1 d/n-2", "d", "--reload", "--workers 2"),
        ("d/n-1 d/n-2 d/n-3", "d/n-4", "--workers 2", "does not start: n-3\n"),
        ("d/n-1 d/n-2", "", "--workers 2 --name other", "n-1 to n-2"),
        ("d/n-1 d/n-2", "", "--workers 3", ""),
        ("d/n-1 d/n-2", "d/n-3", "--workers 2", ""),
        ("d/n-1 d/n-2", "d/other-1", "--workers 2 --name other", ""),
        ("d/n-1 d/n-2", "", "--stateless", ""),
        ("", "d", "--workers 2", ""),
        ("d", "", "", ""),
    ],
)
def test_another_number_of_workers_hides_no_data(
    with_data: str,
    without_data: str,
    flags: str,
    said: str,
    started: list[Node],
    ordered: list[WorkerOptions],
    capsys: pytest.CaptureFixture[str],
) -> None:
    for folder in f"{with_data} {without_data}".split():
        establish_identity(Path(folder).name, folder).release()
    for folder in with_data.split():
        Path(folder, "consensus").mkdir()
    assert run(["run", "shop_of_this_test:app", "--data-dir", "d", *flags.split()]) == (2 if said else 0)
    errors = capsys.readouterr().err
    assert said in errors
    assert ("to start afresh" in errors) == bool(said) != bool(started or ordered)


@pytest.mark.parametrize(
    ("flags", "sticky_bind"),
    [
        ([], "tcp://127.0.0.1:7400+"),
        (["--bind", "tcp://127.0.0.1:7500"], ""),
        (["--bind", "tcp://127.0.0.1:7500+", "--join", "127.0.0.1:7500"], ""),
    ],
)
def test_a_worker_keeps_a_searched_port_unless_it_may_be_the_seed(
    flags: list[str], sticky_bind: str, ordered: list[WorkerOptions]
) -> None:
    assert run(["run", "shop_of_this_test:app", "--reload", *flags]) == 0
    assert ordered[0].plans[0].sticky_bind == sticky_bind


def test_reread_options_have_the_edited_addresses_and_the_former_name(ordered: list[WorkerOptions]) -> None:
    assert run(["run", "shop_of_this_test:app", "--reload"]) == 0
    Path("fdn.toml").write_text('bind = "tcp://127.0.0.1:7500"\njoin = ["127.0.0.1:7500"]')
    assert ordered[0].reread is not None
    edited = ordered[0].reread()
    assert edited.seeds == ("tcp://127.0.0.1:7500",)
    assert words(edited) == [{"name": ordered[0].plans[0].name, "bind": "tcp://127.0.0.1:7500"}]


@pytest.mark.parametrize(("port", "member_count", "is_noted"), [(7404, 1, True), (7400, 1, False), (7404, 2, False)])
def test_a_lone_node_says_that_its_first_port_is_taken(port: int, member_count: int, is_noted: bool) -> None:
    said = _taken_port_note(Settings(bind="tcp://127.0.0.1:7400+"), f"tcp://127.0.0.1:{port}", member_count)
    assert ("port 7400 is taken" in said) == is_noted
