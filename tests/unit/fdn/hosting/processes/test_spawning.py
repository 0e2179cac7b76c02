import asyncio

import pytest

from fdn.hosting.processes.node_spawner import spawn


@pytest.mark.timeout(60)
def test_a_killed_process_is_seen_to_end_although_its_child_has_its_pipes():
    async def main() -> None:
        process = await spawn(["sh", "-c", "sleep 100 & kill -9 $$"], stdout=asyncio.subprocess.PIPE)
        assert await process.wait() == -9
        assert process.stdout is not None
        assert await process.stdout.read() == b""

    asyncio.run(main())
