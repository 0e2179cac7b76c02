from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.dashboard.details.asking import act, feed


@virtual
async def test_an_alert_is_acknowledged_and_silenced_in_the_name_of_the_operator():
    async with Cluster(2) as cluster:
        here = cluster[0]
        await feed(here, "alerts")
        cluster.kill(1)
        await cluster.advance(60)
        [match] = (await feed(here, "alerts"))["alerts"]
        await act(here, "alerts.ack", match=match, by="somebody else")
        await act(here, "alerts.silence", match=match, duration="2h")
        shown = await feed(here, "alerts")
        assert (shown["alerts"][match]["acked_by"], shown["alerts"][match]["silenced"]) == ("ada", True)
        assert [row["event"] for row in shown["history"].values()] == ["firing", "acknowledged", "silenced"]
        await act(here, "alerts.silence", match=match, duration="0s")
        assert (await feed(here, "alerts"))["silences"] == []
