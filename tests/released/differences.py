"""The tests of releases that hold a wrong result. `python3 -m tools test --released COMMIT` loads this plugin.

Each listed test must fail on today's product. A change that corrects no wrong result is a break: mend the product.
"""

import pytest

# Each wrong result, and the tests that expect it. A name without `[CASE]` stands for all cases.
DIFFERENCES = {}


def pytest_itemcollected(item):
    names = {f"{item.path.name}::{name}" for name in (item.name, item.originalname)}
    for wrong_result, tests in DIFFERENCES.items():
        if names.intersection(tests):
            item.add_marker(pytest.mark.xfail(reason=wrong_result, strict=True))
