import pytest

import fdn
from fdn.client.awaitables import resolved
from fdn.testing import Cluster, virtual

USES = {
    "lock": lambda node: node.lock("x"),
    "kv": lambda node: node.kv,
    "call": lambda node: node.call("x"),
    "publish": lambda node: node.publish("x"),
}


@pytest.mark.parametrize("made", [fdn.Node, fdn.sync.Node])
@pytest.mark.parametrize("verb", USES)
@virtual
async def test_use_before_the_start_names_file_line_and_call(made, verb):
    with pytest.raises(fdn.Error) as caught:
        await resolved(USES[verb](made()))
    assert f"({verb} at {__file__}:{USES[verb].__code__.co_firstlineno})" in caught.value.message


@pytest.mark.parametrize("options", [{"ttl": "soon"}, {"timeout": "later"}])
@virtual
async def test_an_error_in_a_constructor_names_file_line_and_call(options):
    app = fdn.App()

    @app.service("jobs")
    class Jobs:
        def __init__(self, node: fdn.Node):
            node.lock("x", **options)

        def run(self): ...

    with pytest.raises(fdn.Error) as caught:
        async with Cluster(1, app=app):
            pass
    assert f"(lock at {__file__}:{Jobs.__init__.__code__.co_firstlineno + 1})" in str(caught.value)
