from fdn.services.dependencies.part import called


def test_calls_made_by_the_system_are_left_out():
    answer = called({"orders": ("stock.take", "fdn.blobs.get"), "stock": ()}, ("stock.take", "web", "fdn.kv.get"))
    assert answer == {"services": {"orders": ["stock.take"]}, "others": ["web"]}


def test_a_service_is_one_entry_whichever_node_is_called():
    answer = called({"orders": ("stock",)}, ("stock@n1", "stock@n2", "web@n1", "web"))
    assert answer == {"services": {"orders": ["stock"]}, "others": ["web"]}
