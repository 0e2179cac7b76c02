from pathlib import Path

import pytest

from fdn.parts import PARTS
from tools.testing.part_imports import violations


def test_no_part_imports_the_inside_of_another():
    assert list(violations(Path(__file__).parents[2], PARTS)) == []


@pytest.mark.parametrize(
    ("folder", "source", "count"),
    [
        ("services/timers", "import fdn.services.federation.federation_link", 1),
        ("services/timers", "from fdn.services import federation", 1),
        ("services/timers", "def later():\n    from ..http.service import HttpService", 1),
        ("coordination/leaderless", "from fdn.coordination.raft_group.member import ConsensusMember", 1),
        ("coordination", "from fdn.coordination.leaderless import clock", 1),
        ("services/timers", "from fdn.coordination.locks.singleton_timer import SingletonTimer", 0),
        ("services/timers", "from fdn.runtime.membership.view import View", 0),
        ("services/actors", "from fdn.services.tasks.decisions.task_queue import TaskQueue", 1),
        ("services/actors", "from fdn.services.tasks.face.definition import define_task, parse_duration_option", 1),
        ("services/dns", "from fdn.services.http.catalog import Catalog", 0),
    ],
)
def test_a_planted_import_is_judged(folder, source, count, tmp_path):
    (tmp_path / "fdn" / folder).mkdir(parents=True)
    (tmp_path / "fdn" / folder / "planted.py").write_text(source)
    assert len(list(violations(tmp_path, PARTS))) == count
