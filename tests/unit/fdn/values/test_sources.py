import pytest

from fdn.values.discovery_sources import KINDS, parse_source


@pytest.mark.parametrize(
    ("text", "kind", "host", "port", "path"),
    [
        ("127.0.0.1:7400", "static", "tcp://127.0.0.1:7400", 0, ""),
        ("tcp://[::1]:7400", "static", "tcp://[::1]:7400", 0, ""),
        ("file:///etc/fdn/nodes", "file", "", 0, "/etc/fdn/nodes"),
        ("file://nodes.txt", "file", "", 0, "nodes.txt"),
        ("file://sub/no%20des.txt", "file", "", 0, "sub/no des.txt"),
        ("dns://fdn.prod.svc.cluster.local:7500", "dns", "fdn.prod.svc.cluster.local", 7500, ""),
        ("dns://fdn.test.", "dns", "fdn.test.", 0, ""),
        ("srv://_fdn._tcp.example.org", "srv", "_fdn._tcp.example.org", 0, ""),
        ("gossip://", "gossip", "239.192.74.0", 7399, ""),
        ("gossip://10.0.0.255:45892", "gossip", "10.0.0.255", 45892, ""),
        ("k8s://shop?selector=app=fdn", "k8s", "shop", 0, ""),
        ("consul://127.0.0.1/fdn-web", "consul", "127.0.0.1", 8500, "fdn-web"),
        ("etcd://127.0.0.1/shop/nodes", "etcd", "127.0.0.1", 2379, "shop/nodes"),
    ],
)
def test_valid_sources_are_parsed(text: str, kind: str, host: str, port: int, path: str) -> None:
    source = parse_source(text)
    assert (source.kind, source.host, source.port, source.path) == (kind, host, port, path)
    assert str(source) == text


def test_options_are_read() -> None:
    assert parse_source("dns://fdn.test?resolver=127.0.0.1:53").options == {"resolver": "127.0.0.1:53"}
    selector = parse_source("k8s://shop?selector=app=fdn,tier%20in%20(a%2Cb)&of=pods").options["selector"]
    assert selector == "app=fdn,tier in (a,b)"


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("somewhere", "no port"),
        ("zookeeper://h", 'unknown kind "zookeeper://"; expected '),
        ("dns://", "expected dns://NAME:PORT"),
        ("dns://fdn.test:70000", "expected dns://NAME:PORT"),
        ("dns://fdn.test:0", "port 0 cannot be dialled; expected dns://NAME:PORT"),
        ("dns://fdn.test/path", "expected dns://NAME:PORT"),
        ("dns://a b", "expected dns://NAME:PORT"),
        ("dns://fdn.test?nameserver=1.1.1.1", 'dns:// has no option "nameserver"; there are resolver'),
        ("dns://fdn.test?resolver=ns.example.org:53", 'resolver = "ns.example.org:53" is invalid; expected dns://'),
        ("dns://fdn.test?resolver", "expected dns://NAME:PORT"),
        ("srv://_fdn._tcp.example.org:7400", "expected srv://NAME without a port"),
        ("file://", "expected file:///PATH"),
        ("gossip://example.org", "where the address is IPv4"),
        ("gossip://?ttl=0", 'ttl = "0" is invalid'),
        ("k8s://shop", "expected k8s://NAMESPACE?selector=LABELS"),
        ("k8s://shop?selector=a&port=http", 'port = "http" is invalid'),
        ("k8s://shop?selector=a&api=kubernetes", 'api = "kubernetes" is invalid'),
        ("consul://127.0.0.1", "expected consul://HOST:PORT/SERVICE"),
        ("consul://127.0.0.1/a/b", "expected consul://HOST:PORT/SERVICE"),
        ("etcd://127.0.0.1/", "expected etcd://HOST:PORT/PREFIX"),
    ],
)
def test_an_invalid_source_is_refused_with_the_reason(text: str, says: str) -> None:
    with pytest.raises(ValueError, match=r".") as caught:
        parse_source(text)
    assert says in str(caught.value)


def test_every_kind_has_a_strategy() -> None:
    from fdn.discovery.strategies import _STRATEGIES

    assert {kind.partition(" ")[0] for kind in _STRATEGIES} == {"static", *KINDS}
