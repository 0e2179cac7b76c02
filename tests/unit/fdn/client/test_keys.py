import time
from pathlib import Path

import pytest

from fdn.client.client_keys import ClientKeys
from fdn.errors import ConfigError
from fdn.keys.authorized import AuthorizedKey
from fdn.keys.key_files import AUTHORIZED, KeyFolder

ONE, TWO, THREE, SHOP = b"\1" * 32, b"\2" * 32, b"\3" * 32, b"\4" * 32


def test_whom_a_client_may_talk_to(tmp_path: Path):
    folder = KeyFolder(tmp_path / "keys")
    folder.init()
    path = str(folder.issue(AuthorizedKey("client", "shop", SHOP), b"s" * 32))
    folder.authorize(AuthorizedKey("node", "n1", ONE))
    keys = ClientKeys(path, time.time)
    assert (keys.name, keys.public, keys.secret, keys.nodes()) == ("shop", SHOP, b"s" * 32, [ONE])
    folder.authorize(AuthorizedKey("node", "n2", TWO))
    assert keys.nodes() == [ONE, TWO]
    assert keys.nodes(first=[TWO]) == [TWO, ONE]
    folder.authorize(
        AuthorizedKey("node", "n3", THREE, "2001-01-01T00:00:00Z")
    )  # whoever has that secret now is no node
    assert keys.nodes() == [ONE, TWO]
    (folder.path / AUTHORIZED).unlink()
    assert keys.nodes() == [ONE, TWO]  # the last that could be read
    with pytest.raises(ConfigError):
        ClientKeys(path, time.time)


@pytest.mark.parametrize(
    ("reports", "trusted"),
    [
        ([("a", 1, [TWO])], [TWO]),
        ([("a", 2, [TWO]), ("b", 1, [ONE, TWO])], [TWO]),
        ([("a", 0, [TWO])], [ONE, TWO]),
        ([("a", 0, [ONE, TWO]), ("a", 0, [TWO]), ("b", 0, [ONE, TWO])], [TWO]),
        ([("a", 0, [ONE, TWO]), ("b", 0, [ONE])], [ONE, TWO]),
        ([("a", 1, []), ("a", 1, [b"short"])], [ONE]),
    ],
)
def test_the_clients_of_a_folder_follow_their_nodes_reports_until_the_file_changes(tmp_path: Path, reports, trusted):
    folder = KeyFolder(tmp_path / "keys")
    folder.init()
    path = str(folder.issue(AuthorizedKey("client", "shop", SHOP), b"s" * 32))
    folder.authorize(AuthorizedKey("node", "n1", ONE))
    keys = ClientKeys(path, time.time)
    for node, revision, listed in reports:
        keys.learn({"node": node, "revision": revision, "keys": [f"node n1 {it.hex()}" for it in listed]})
    assert keys.nodes() == ClientKeys(path, time.time).nodes() == trusted
    folder.authorize(AuthorizedKey("node", "n3", THREE))
    assert keys.nodes() == [ONE, THREE]
