"""Checks that the page of limits takes its values from the code, and shows them exactly."""

import re
import sys

import pytest

from tests.support.cli.documented import ROOT

sys.path.append(str(ROOT / "scripts"))

import limits_page


def test_page_is_fresh():
    assert limits_page.render() == limits_page.PAGE.read_text("utf-8"), "run make pages"


def test_every_value_comes_from_a_constant():
    lines = limits_page.TEMPLATE.read_text("utf-8").splitlines()
    values = {line.split("|")[2].strip() for line in lines if line.startswith("| ")} - {"Value"}
    assert values
    for value in values:
        text, placeholders = limits_page.PLACEHOLDER.subn("", value)
        assert placeholders, value
        assert not re.search(r"\d", text), value


def test_constants_of_the_dashboard_are_read_from_its_scripts():
    assert limits_page.dashboard_constant("services/services.js", "SCAN_LIMIT") == 10_000
    with pytest.raises(LookupError, match="no integer constant SCAN"):
        limits_page.dashboard_constant("services/services.js", "SCAN")


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("ZONES", 10_000, "10,000"),
        ("VALUE_BYTES", 1_048_576, "1 MiB"),
        ("VALUE_BYTES", 65_535, "65,535 bytes"),
        ("NAME_CHARS", 64, "64 characters"),
        ("WAIT_MS", 2_500, "2.5 seconds"),
        ("WAIT_MS", 3_600_000, "1 hour"),
        ("WAIT_S", 90, "90 seconds"),
        ("WAIT_S", 604_800, "7 days"),
        ("QUERIES_PER_S", 1_024, "1,024 per second"),
        ("SEND_BYTES_PER_S", 1_024, "1 KiB per second"),
        ("PUT_RATE", (10, 100), "10 per second, in bursts of up to 100"),
        ("DISK_PERCENT", 80, "80%"),
        ("FILE_SHARE", 2 / 3, "2/3"),
        ("FILE_SHARE_MAX", 3 / 4, "3/4"),
    ],
)
def test_suffix_selects_the_unit(name, value, text):
    assert limits_page.format_limit(name, value) == text
