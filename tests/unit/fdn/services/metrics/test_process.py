import pytest

from fdn.services.metrics.process import container_values, process_readings

V2 = {"a/memory.max": "900", "a/b/memory.max": "max", "a/b/memory.current": "5", "a/b/cpu.max": "150 100"}
V1 = {
    "memory/memory.limit_in_bytes": "900",
    "memory/a/memory.limit_in_bytes": "9223372036854771712",
    "memory/a/memory.usage_in_bytes": "5",
    "cpu,cpuacct/cpu.cfs_quota_us": "150",
    "cpu,cpuacct/cpu.cfs_period_us": "100",
}


@pytest.mark.parametrize(("groups", "files"), [("0::/a/b\n", V2), ("2:memory:/a\n1:cpu,cpuacct:/a\n", V1)])
def test_the_lowest_limit_of_a_container_counts(tmp_path, groups, files, monkeypatch):
    for name, text in ({f"sys/fs/cgroup/{name}": files[name] for name in files} | {"proc/self/cgroup": groups}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    expected = {"container_memory_bytes": 5, "container_memory_limit_bytes": 900, "container_cpu_limit_cores": 1.5}
    with monkeypatch.context() as patch:
        patch.delattr("sys.intern")  # a name that each sample interns makes Python's table of such names grow
        found = container_values(tmp_path)
    assert found == expected


def test_the_disk_is_read_only_with_a_data_directory(tmp_path):
    assert {"fdn_disk_free_bytes", "fdn_process_threads"} <= process_readings(str(tmp_path)).keys()
    assert "fdn_disk_free_bytes" not in process_readings("")
