from fdn.registry.health_checker import ServiceCheckStatus
from fdn.registry.instance import Health


def test_the_note_names_the_check_that_decides():
    assert ServiceCheckStatus().note == ""
    assert ServiceCheckStatus(Health.CRITICAL, True, "disk", "91 % full").note == "disk: 91 % full"
