"""The first service's picture shows a recorded run."""

from xml.etree import ElementTree

import pytest

from tests.docs.snippets import ROOT
from tools.docs import picture


@pytest.mark.long
@pytest.mark.slow
def test_recording_shows_the_death_and_return_of_a_node():
    run = picture.record(ROOT, replies_per_phase=2)
    times = [at_s for at_s, by in run.replies if by == "n2"]
    assert times[0] < run.killed_at_s < run.restarted_at_s < times[-1]
    assert any(line.startswith("n2") and " dead " in line for line in run.members.splitlines())


def test_picture_shows_every_reply_and_failure():
    run = picture.Recording([(1.0, "n1"), (2.0, "n2"), (3.0, "n1")], failures=4, members="n2 <dead> & gone")
    svg = ElementTree.fromstring(picture.draw(run))
    assert [path.get("d").count("M") for path in svg.findall("{*}path")[:2]] == [2, 1]
    assert "3 calls answered, 4 failed" in "".join(svg.itertext())
    assert svg[-1].text == run.members
