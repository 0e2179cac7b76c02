import pytest

import fdn


@pytest.mark.parametrize("listen", ["http://127.0.0.1:80", "127.0.0.1:99999", ["a"]])
def test_a_wrong_address_names_the_setting(listen):
    with pytest.raises(fdn.ConfigError, match=r"dashboard\.listen"):
        fdn.Node(parts={"dashboard": {"listen": listen}})
