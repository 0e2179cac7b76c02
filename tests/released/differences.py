"""The tests of releases that hold a wrong result. `python3 -m tools test --released COMMIT` loads this plugin.

Each listed test must fail on today's product. A change that corrects no wrong result is a break: mend the product.
"""

import pytest

# By the first eight digits of a release's commit: each wrong result, and the tests that expect it.
# A name without `[CASE]` stands for all cases.
DIFFERENCES = {
    "7d94a01a": {
        "The healer judged a release without a control group, and so took coincidence for cause.": [
            "test_healer.py::test_a_release_stays_back_only_if_the_failing_code_reads_it_and_recovers",
        ],
        "The healer left two slow instances of five in service, although an experiment can convict each.": [
            (
                "test_healer.py::test_the_healer_stops_at_its_limits_and_says_so"
                "[healing1-slow1-too much looks ill: 2 of 5]"
            ),
        ],
        "A short wait caused a needless replay, which parked a workflow that can finish.": [
            "test_task_tools.py::test_commands_signal_resume_and_repeat_workflows",
        ],
    },
}


def pytest_addoption(parser):
    parser.addoption("--release", help="the full hash of the commit whose tests run")


def pytest_itemcollected(item):
    names = {f"{item.path.name}::{name}" for name in (item.name, item.originalname)}
    for wrong_result, tests in DIFFERENCES.get(item.config.getoption("--release")[:8], {}).items():
        if names.intersection(tests):
            item.add_marker(pytest.mark.xfail(reason=wrong_result, strict=True))
