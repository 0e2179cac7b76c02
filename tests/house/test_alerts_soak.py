import gzip
import json

import pytest

from tools import alerts


@pytest.mark.parametrize(("flags", "false", "foreseen"), [([], 0, 1), (["--tuning"], 3, 0)])
def test_a_leak_counts_as_false_unless_the_record_labels_it(tmp_path, capsys, flags, false, foreseen):
    (folder := tmp_path / "precursors").mkdir()
    rows = "".join(f"{minute:04},{max(50, minute / 3)},10,10,100,0.002,30\n" for minute in range(301))
    truth = {"0": {"onset": None, "impact": None}, "1": {"onset": "0150", "impact": "0300", "fault_metric": "mem"}}
    for name in truth:
        (folder / name).write_bytes(gzip.compress(f"timestamp,mem,disk,fds,rps,err_rate,p99_ms\n{rows}".encode()))
    (folder / "truth.json").write_text(json.dumps(truth))
    (folder / "limits.json").write_text(json.dumps({key: {"limit": 100} for key in ("mem", "disk", "fds")}))
    assert alerts.run(["--no-faults", "--days", "0.2", "--data", str(tmp_path), "--json", *flags]) == bool(false)
    quiet = json.loads(capsys.readouterr().out)["quiet"]
    assert (quiet["false_total"], quiet["foreseen"]) == (false, foreseen)
