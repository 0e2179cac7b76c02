"""The bridge's log agrees with its counters."""

import asyncio
import re

from fdn.bridge.bridge_end import BridgeEnd
from fdn.bridge.options import parse_socket
from fdn.testing import virtual


@virtual
async def test_the_log_covers_each_unknown_message(caplog):
    end = BridgeEnd(parse_socket("pub bind=1", ""))
    for count in (98, 1000, 171):
        end.count_unknown("the node was lost", count)
    await asyncio.sleep(11)
    end.count_unknown("the node was lost", 5)
    end.log_unknown()
    assert re.findall(r"up to (\d+) message", caplog.text) == ["98", "1171", "5"]
