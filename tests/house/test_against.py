from pathlib import Path

import pytest

from tools.benches import against
from tools.progress import StepFailedError


@pytest.mark.parametrize(("new", "verdict"), [(130, "slower"), (112, "not shown"), (98, "not shown"), (80, "faster")])
def test_only_a_difference_beyond_the_noise_is_shown(new, verdict):
    row = against.compare([{"old": 100, "old_again": 110, "new": new}])
    assert (row["noise"], row["verdict"]) == (0.1, verdict)


def test_unknown_commit_is_named():
    with pytest.raises(StepFailedError, match="cannot unpack 'nowhere'"), against.unpacked(Path.cwd(), "nowhere"):
        pass
