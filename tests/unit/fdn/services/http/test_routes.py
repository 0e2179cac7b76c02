import pytest

from fdn.parts import PartOf
from fdn.services.http.consul import ConsulRefusal
from fdn.services.http.routes import HttpRoutes

ROUTES = HttpRoutes(
    [PartOf("a", "", routes={"/api/": "public", "/look": "reader"}), PartOf("b", "", routes={"/api/set": "operator"})]
)


@pytest.mark.parametrize(
    ("method", "path", "headers", "on_loopback", "expected"),
    [
        ("GET", "/api/x", {}, False, "a"),
        ("GET", "/look", {}, True, "a"),
        ("GET", "/look", {}, False, 403),
        ("GET", "/look/more", {}, True, 404),
        ("DELETE", "/look", {}, True, 405),
        ("POST", "/api/x", {}, True, 405),
        ("POST", "/api/set", {}, True, "b"),
        ("GET", "/api/set", {}, False, 403),
        ("POST", "/api/set", {"Host": "localhost:1", "Origin": "http://localhost:1"}, True, "b"),
        ("POST", "/api/set", {"Host": "localhost:1", "Origin": "http://localhost:2"}, True, 403),
        ("GET", "/api/set", {"Sec-Fetch-Site": "cross-site"}, True, 403),
    ],
)
def test_a_request_reaches_its_part_only_with_the_role(method, path, headers, on_loopback, expected):
    try:
        outcome = ROUTES.admit(method, path, headers, on_loopback=on_loopback).part
    except ConsulRefusal as refused:
        outcome = refused.status
    assert outcome == expected
