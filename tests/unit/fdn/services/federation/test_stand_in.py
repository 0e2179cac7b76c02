import asyncio
from types import SimpleNamespace

import pytest

from fdn.errors import ConfigError, DeadlineExceeded
from fdn.messages.offers import Beyond, Offer
from fdn.services.federation.imported_service import ImportedService
from fdn.testing import virtual


async def relay(job: object) -> object:
    return job


def test_an_imported_service_is_offered_as_the_other_cluster_describes_it():
    offer = Offer("west.math", ("add", "sub"), "2", beyond=Beyond(("west",)))
    made = ImportedService(offer, relay, 8)
    assert made.offer is offer
    assert sorted(made.methods) == ["west.math.add", "west.math.sub"]
    assert all(method.relay and not method.inline for method in made.methods.values())
    assert list(ImportedService(Offer("west.who"), relay, 8).methods) == ["west.who"]


def test_another_cluster_cannot_take_names_of_the_system():
    with pytest.raises(ConfigError):
        ImportedService(Offer("fdn.blobs"), relay, 8)


@virtual
async def test_casts_behind_a_stalled_one_fail_with_it_and_later_ones_are_tried():
    tried = []

    async def stall(job: SimpleNamespace) -> None:
        tried.append(job.name)
        await asyncio.sleep(1)
        raise DeadlineExceeded("the link takes nothing")

    forward = ImportedService(Offer("west.who"), stall, 8).methods["west.who"].relay
    *first, last = (SimpleNamespace(name=name, receipt=None) for name in "abcd")
    errors = await asyncio.gather(*map(forward, first), return_exceptions=True)
    errors += await asyncio.gather(forward(last), return_exceptions=True)
    assert [type(it) for it in errors] == [DeadlineExceeded] * 4
    assert tried == ["a", "d"]
