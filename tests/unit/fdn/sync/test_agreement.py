import pytest

import fdn.sync
from fdn.errors import Conflict


def test_a_lock_that_was_lost(agreeing: fdn.sync.Node):
    async def lost(*, done: bool) -> bool:
        return False  # as the cluster would say

    def work() -> None:
        with agreeing.lock("lost") as held:
            held.release()
            held._handle.release = lost

    with pytest.raises(Conflict, match="was lost"):
        work()
