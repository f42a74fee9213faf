"""Tests `aspen search`, and the messages for a user who guesses a command or a name."""

import shlex

import pytest
from structlog.testing import capture_logs

from aspen.base.limits import SEARCH_HITS
from tests.support.cli.runner import Exit, aspen
from tests.support.real_node import node_in_thread, url_of


def sh(line, **options):
    return aspen(*shlex.split(line), **options)


@pytest.fixture(autouse=True)
def _node(tmp_path_factory, monkeypatch, empty_folder_and_environment):
    with capture_logs(), node_in_thread(tmp_path_factory.mktemp("node")) as thread:
        monkeypatch.setenv("ASPEN_ADDR", url_of(thread.node))
        for zone in ("example.com", "example.org"):
            sh(f"zone create {zone} --ns ns1.example.net. --record 'www A 192.0.2.1'")
        yield


def test_search_covers_all_zones():
    assert sh("search 192.0.2.1").stdout.splitlines()[1:] == [
        "record\texample.com.\twww.example.com.\tA\t192.0.2.1",
        "record\texample.org.\twww.example.org.\tA\t192.0.2.1",
    ]
    sh("search 192.0.2.2", code=Exit.NOT_FOUND, says="nothing matches")


def test_search_finds_non_ascii_names_and_text():
    sh("record set bücher.example.com TXT 'Viele Grüße'")
    for text in ("Bücher", "grüße"):
        assert "xn--bcher-kva.example.com." in sh(f"search {text}").stdout


def test_search_says_that_there_may_be_more():
    records = [f"--record=host{index} A 192.0.2.9" for index in range(SEARCH_HITS + 1)]
    aspen("zone", "create", "large.example", "--ns", "ns1.example.net.", *records)
    sh("search host", says="the results in zones may be incomplete")


def test_guessed_commands_get_a_hint():
    sh("failover", code=Exit.USAGE, says="`aspen service check")
    sh("record search www", code=Exit.USAGE, says="`aspen search TEXT`")


def test_zone_before_the_name_gets_a_hint():
    for command, rest in {"set": "A 192.0.2.4", "add": "A 192.0.2.5", "get": "", "delete": "A"}.items():
        stderr = sh(f"record {command} example.com www {rest}", code=None).stderr
        assert "--zone example.com www" in stderr
        assert "one record" not in stderr
        sh(f"record {command} --zone example.com www {rest}")
    assert "--zone" not in sh("record set www.example.com NOPE 1", code=None).stderr
