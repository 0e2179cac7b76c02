import re
import types

import pytest

from fdn.metrics.distribution import Distribution
from fdn.services.alerts.vitals import VitalsTracker, read_resources
from fdn.services.metrics import process


def test_faults_of_callers_spend_no_budget_and_an_old_batch_expires():
    durations, tracker = Distribution(), VitalsTracker(0)
    durations.add(0.1, 50)
    errors = {"BadRequest": 30, "KeyError": 2}
    meter = types.SimpleNamespace(
        activity="call.in", target="eu.shop.buy", errors=errors, retries=0, read=durations.copy
    )
    vitals = tracker.sample(10, [meter], {"disk": (99, 100, "")}, ["eu.shop", "db"], {"eu.shop": ["db.get@n1", "x"]})
    assert (vitals.errors[0].windows[0], vitals.callees) == ((50, 2), {"eu.shop": ["db"]})
    assert vitals.batches["eu.shop.buy"].calls == 50
    later = tracker.sample(700, [meter], {}, [], {})
    assert (later.batches, later.errors, list(later.resources)) == ({}, [], ["disk"])


def test_resources_of_this_process(tmp_path):
    assert read_resources(str(tmp_path), 0).keys() == {"memory", "descriptors", "disk"}
    found = read_resources("", 1000)
    assert ("disk" in found, found["memory"][1]) == (False, 1000)


@pytest.mark.parametrize(
    ("cgroup", "files", "share"),
    [
        ("0::/", {"memory.max": 4000, "memory.current": 3960, "memory.stat": "inactive_file 0"}, 0.99),
        (
            "0::/",
            {"memory.high": 4000, "memory.current": 3960, "memory.stat": "inactive_file 900 active_file 60"},
            0.75,
        ),
        (
            "0::/pod/worker",
            {"pod/memory.max": 4000, "pod/memory.current": 3600, "pod/memory.stat": "inactive_file 0"}
            | {"pod/worker/memory.current": 900, "pod/worker/memory.stat": "inactive_file 0"},
            0.9,
        ),
        (
            "3:memory:/",
            {"memory/memory.limit_in_bytes": 4000, "memory/memory.usage_in_bytes": 4000}
            | {"memory/memory.stat": "inactive_file 0 total_inactive_file 800"},
            0.8,
        ),
    ],
)
def test_all_processes_of_a_container_fill_it_and_the_page_cache_does_not(tmp_path, monkeypatch, cgroup, files, share):
    for name, text in {"../../../proc/self/cgroup": cgroup, **files}.items():
        (path := (tmp_path / "sys/fs/cgroup" / name).resolve()).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text if "self" in name else re.sub(r"\d+", r"\g<0>000000000", str(text)))
    read = process.container_values
    monkeypatch.setattr(process, "container_values", lambda root: read(tmp_path))
    used, limit, _ = read_resources("", 0)["memory"]
    assert used / limit == pytest.approx(share)
