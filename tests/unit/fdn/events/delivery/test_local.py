from tests.unit.fdn.events.delivery.lossy import payloads
from tests.unit.fdn.harness import World, virtual


@virtual
async def test_a_returned_backlog_fits_into_a_small_local_queue():
    async with World() as world:
        sender, member = await world.cluster(2)
        remote = await member.subscribe("a", queue="g")
        for number in range(200):
            await sender.publish("a", number, delivery="effectively_once")
        await sender.flush()
        local = await sender.subscribe("a", queue="g", queue_max=2)
        await remote.close()
        assert await payloads(local, 200) == list(range(200))
