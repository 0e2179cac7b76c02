from fdn.messages.name_hints import NameHints


def test_a_slip_anywhere_in_a_name_is_found_among_many():
    hints = NameHints()
    for name in ("echo", "math.add", "math.mul", *(f"billing.region-{number}" for number in range(1000))):
        hints.add(name)
    meant = {"ehco": "echo", "math.ad": "math.add", "Math.mul": "math.mul", "zilling.region-512": "billing.region-512"}
    assert {slip: hints.closest(slip) for slip in meant} == meant
    assert hints.closest("weather") == hints.closest("") == ""
    hints.remove("math.add")
    assert hints.closest("xath.add") == ""
    assert hints.starting_with("math.", 8) == ["math.mul"]
