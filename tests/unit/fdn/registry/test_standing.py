from fdn.registry.instance import Health
from fdn.registry.standing import ServiceStanding


def test_the_note_names_the_check_that_decides():
    assert ServiceStanding().note == ""
    assert ServiceStanding(Health.CRITICAL, True, "disk", "91 % full").note == "disk: 91 % full"
