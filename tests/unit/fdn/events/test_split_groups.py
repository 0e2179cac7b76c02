import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_different_handlers_that_compete_in_one_group_get_a_warning(caplog):
    app = fdn.App()

    async def log(level: int): ...

    async def ring(level: int): ...

    for queue, first, second in [("mixed", "robot.>", ring), ("same", "robot.>", log), ("apart", "robot.pose", ring)]:
        app.subscribe(first, queue=queue)(log)
        app.subscribe("robot.alarm" if queue != "same" else "robot.stop", queue=queue)(second)
    async with Cluster(1, app=app):
        (warning,) = (it for it in caplog.messages if "group_splits_events" in it)
        assert "group mixed" in warning
