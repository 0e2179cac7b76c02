"""The page on overlays holds what the results say, and nothing else."""

from pathlib import Path

from tools.docs import overlays, performance

ROOT = Path(__file__).parents[2]


def test_the_page_is_made_from_the_results() -> None:
    differences = overlays.differences(ROOT)
    assert not differences, f"python3 -m tools docs --write\n{differences}"


def test_every_table_is_on_the_page() -> None:
    text = (ROOT / overlays.PAGE).read_text(encoding="utf-8")
    assert sorted(performance._BLOCK.findall(text)) == sorted(overlays.FIGURES)


def test_what_is_simulated_says_so() -> None:
    results = performance.load(ROOT)
    assert all(result["simulated"] for name, result in results.items() if name.startswith("sim-"))
