import pytest

from fdn.errors import ConfigError
from fdn.messages.offers import Beyond, Offer
from fdn.services.federation.imported_service import ImportedService


async def relay(job: object) -> object:
    return job


def test_an_imported_service_is_offered_as_the_other_cluster_describes_it():
    offer = Offer("west.math", ("add", "sub"), "2", beyond=Beyond(("west",)))
    made = ImportedService(offer, relay, 8)
    assert made.offer is offer
    assert sorted(made.methods) == ["west.math.add", "west.math.sub"]
    assert all(method.relay is relay and not method.inline for method in made.methods.values())
    assert list(ImportedService(Offer("west.who"), relay, 8).methods) == ["west.who"]


def test_another_cluster_cannot_take_names_of_the_system():
    with pytest.raises(ConfigError):
        ImportedService(Offer("fdn.blobs"), relay, 8)
