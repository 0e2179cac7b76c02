import json
import sys

from tools.testing import coverage_report


def test_the_report_counts_executed_lines_and_modules_that_nothing_imports(tmp_path):
    (tmp_path / "fdn").mkdir()
    for name in ("used", "unused"):
        (tmp_path / f"fdn/{name}.py").write_text("a = 1\n")
    assert coverage_report.measure(tmp_path, [sys.executable, "fdn/used.py"]) == 0
    files = json.loads((tmp_path / "coverage.json").read_bytes())["files"]
    assert coverage_report.by_package(files)["all"] == (1, 2)
