from fdn.services.http.catalog import entry_of, target_groups
from tests.unit.fdn.services.around import instance


def test_each_instance_is_a_target_with_its_labels() -> None:
    one = instance(endpoint="[fd00::1]:80", labels={"app.kubernetes.io/name": "shop"}, capabilities=frozenset({"gpu"}))
    assert target_groups(filter(None, [entry_of(one)])) == [
        {
            "targets": ["[fd00::1]:80"],
            "labels": {
                "__meta_fdn_service": "web",
                "__meta_fdn_node": "n1",
                "__meta_fdn_health": "passing",
                "__meta_fdn_version": "",
                "__meta_fdn_capabilities": ",gpu,",
                "__meta_fdn_label_app_kubernetes_io_name": "shop",
            },
        }
    ]
