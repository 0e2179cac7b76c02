from fdn.app import App


def test_apps_share_no_declarations():
    first, second = App("first"), App("second")
    first.service("length")(len)
    assert [service.name for service in first.services] == ["length"]
    assert second.services == []
