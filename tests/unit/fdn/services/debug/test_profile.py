import threading
from xml.etree import ElementTree

from fdn.services.debug.profile import flame_graph, sample


def test_a_thread_that_blocks_in_user_code_gets_every_sample():
    inside, done = threading.Event(), threading.Event()

    def blocked():
        inside.set()
        done.wait(60)

    thread = threading.Thread(target=blocked)
    thread.start()
    inside.wait(60)
    profile = sample(0.02, 500, False, threading.Event())
    done.set()
    thread.join()
    assert sum(count for stack, count in profile.items() if ".blocked (" in stack) == 10


def test_the_graph_is_proportional_and_names_stay_text():
    groups = ElementTree.fromstring(flame_graph({"a;<b>\0": 3, "a;c": 1}, "&")).findall("{*}g")
    assert [(it[0].text.partition(":")[0], it[1].get("x"), it[1].get("width")) for it in groups][1:] == [
        ("a", "0.0", "1400.0"),
        ("<b>?", "0.0", "1050.0"),
        ("c", "1050.0", "350.0"),
    ]
