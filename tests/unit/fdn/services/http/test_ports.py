import pytest

from fdn.errors import Conflict
from fdn.services.http.ports import open_first_free
from fdn.testing import virtual


@virtual
async def test_only_a_plus_takes_the_next_port():
    tried = []

    async def listen(at):
        tried.append(at.port)
        if at.port < 9002:
            raise Conflict("taken")

    with pytest.raises(Conflict):
        await open_first_free(listen, "127.0.0.1:9000")
    await open_first_free(listen, "127.0.0.1:9000+")
    assert tried == [9000, 9000, 9001, 9002]
