"""The page of figures holds what the results say, and nothing else."""

import shutil
from pathlib import Path

import pytest

from tools.benches.peers.messaging_worker import LOADS
from tools.docs import performance

ROOT = Path(__file__).parents[2]
RUN = {
    "measured_at": "noon",
    "machine": {"system": "Linux", "cores": 2, "others_cores": 0, "elapsed_s": 60},
    "versions": {"fdn": "1"},
}


def rendered(name: str, result: dict) -> str:
    stem, _ = performance.FIGURES[name]
    return performance.filled(f"<!-- figures: {name} -->\n<!-- end -->", {stem: RUN | result})


def test_the_page_is_made_from_the_results() -> None:
    differences = performance.differences(ROOT)
    assert not differences, f"python3 -m tools docs --write\n{differences}"


def test_every_table_is_on_the_page() -> None:
    text = "".join((ROOT / page).read_text(encoding="utf-8") for page in performance.PAGES)
    assert performance._BLOCK.findall(text) == list(dict.fromkeys(performance._BLOCK.findall(text)))
    assert {*performance._BLOCK.findall(text)} == {*performance.FIGURES}


def test_a_figure_that_was_changed_by_hand_is_found_and_put_right(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "docs" / "explanation", tmp_path / "docs" / "explanation")
    shutil.copy(ROOT / "README.md", tmp_path)
    page = tmp_path / performance.PAGE
    text = page.read_text(encoding="utf-8")
    page.write_text(text.replace("| calls: plain | ", "| calls: plain | 9", 1), encoding="utf-8")
    assert "-| calls: plain | 9" in performance.differences(tmp_path)
    assert performance.write(tmp_path) == [str(performance.PAGE)]
    assert performance.write(tmp_path) == []
    assert page.read_text(encoding="utf-8") == text


def test_figures_that_there_are_not_are_an_error() -> None:
    with pytest.raises(KeyError):
        performance.filled("<!-- figures: pigeons -->\n<!-- end -->", {})


def test_a_table_without_results_says_so() -> None:
    assert "No run of this version" in performance.filled("<!-- figures: large -->\n<!-- end -->", {})


def test_a_figure_with_lost_messages_is_marked() -> None:
    row = {"figure": "large", "size": 1024, "median": 50.0, "received": 7}
    rows = [{**row, "who": "a", "sent": 7}, {**row, "who": "b", "sent": 8}]
    assert "| MB/s | 1 KiB |\n| --- | --- |\n| a | 50 |\n| b | 50, LOST 1 |" in rendered("large", {"rows": rows})


def test_stored_work_stands_beside_its_peer() -> None:
    compared = {name: {"fdn": 40, "theirs": 20, "ratios": [1, 3, 2]} for name in performance._STORED_WORK}
    assert "| tasks/s | 40 | taskiq 20 | 1.00 to 3.00 |" in rendered("stored-work", {"compared": compared})


def test_round_trips_are_shown_idle_and_under_bulk_traffic() -> None:
    idle, saturated = {"p50_us": 10, "p99_us": 20}, {"p50_us": 30, "p99_us": 40, "max_us": 50}
    mixed = {"idle": idle, "saturated": saturated, "bulk_mb_s": 60}
    assert "| fdn | 10 | 20 | 30 | 40 | 50 | 60 |" in rendered("mixed", {"mixed": mixed})


def test_the_headlines_compare_with_the_faster_nats_client_and_cover_every_load() -> None:
    rates = {"nats-py": [10, 10, 10], "nats-core": [200, 400, 100], "clients": [100] * 3, "members": [400] * 3}
    loads = {name: {"title": name, "per_s": rates} for name in LOADS}
    loads["events_ids"]["per_s"] = rates | {"clients": [40] * 3}
    text = rendered("nats-headlines", {"loads": loads})
    assert "| events | 10 | 200 | 100 (0.25 to 1.00) | 400 (1.00 to 4.00) |" in text
    assert "0.10 to 1.00 for `clients`" in text


def test_results_are_of_whole_runs_of_one_version() -> None:
    results = performance.load(ROOT)
    assert [*results["nats"]["loads"]] == [*LOADS]
    assert len({result["versions"]["fdn"] for result in results.values()}) == 1
