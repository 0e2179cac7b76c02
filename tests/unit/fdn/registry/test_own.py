import pytest

from fdn.errors import NotFound
from fdn.messages.offers import Offer
from fdn.registry.description import ServiceDescription
from fdn.registry.health_checker import ServiceCheckStatus
from fdn.registry.instance import Health
from fdn.registry.own_instances import OwnInstances

MATH, WHO = Offer("math", ("add",)), Offer("who")


def test_only_what_changes_gets_another_revision():
    own = OwnInstances()
    assert [(one.name, one.revision) for one in own.compose([MATH, WHO]).services] == [("math", 1), ("who", 1)]
    assert [one.revision for one in own.compose([MATH, WHO]).services] == [1, 1]
    own.condition("who").check_status = ServiceCheckStatus(Health.WARNING)
    assert [one.revision for one in own.compose([MATH, WHO]).services] == [1, 2]
    assert [one.revision for one in own.compose([WHO]).services] == [2]
    assert [one.revision for one in own.compose([MATH, WHO]).services] == [3, 2]


def test_instances_that_must_not_be_called_are_set_aside():
    own = OwnInstances()
    own.condition("math").is_held = True
    own.register(Offer("db", external=True), ServiceDescription("db", {"zone": "eu"}, 5, "10.0.0.5:5432"))
    said = own.compose([MATH, WHO])
    assert [one.name for one in said.services] == ["who"]
    assert [(one.name, one.ready, one.external) for one in said.aside] == [("db", True, True), ("math", False, False)]
    assert (said.aside[0].labels, said.aside[0].weight, said.aside[0].endpoint) == ({"zone": "eu"}, 5, "10.0.0.5:5432")


def test_a_service_that_ends_takes_its_condition_with_it():
    own = OwnInstances()
    own.describe(ServiceDescription("math", {"zone": "eu"}))
    own.condition("math").check_status = ServiceCheckStatus(Health.CRITICAL)
    assert own.compose([MATH]).services[0].health == "critical"
    own.compose([])
    (again,) = own.compose([MATH]).services
    assert (again.health, again.labels) == ("passing", {})


def test_external_ones_come_and_go():
    own = OwnInstances()
    own.register(Offer("math", external=True), ServiceDescription("math"))
    assert own.compose([]).aside[0].external
    assert own.compose([MATH]).aside == ()  # what is served counts
    own.deregister("math")
    assert own.compose([MATH]).aside == ()
    with pytest.raises(NotFound):
        own.deregister("math")
