"""`aspen audit`, and the commands that act on a folder of keys."""

import json
from functools import partial

import pytest

from tests.support.cli.runner import Exit, aspen
from tests.support.real_node import node_in_thread, url_of


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    with node_in_thread(tmp_path_factory.mktemp("audit")) as beside:
        command = partial(aspen, "--addr", url_of(beside.node))
        command("zone", "create", "example.com", "--ns", "ns.example.net.")
        command("record", "set", "www.example.com", "A", "192.0.2.1", "--ttl", "300")
        command("kv", "put", "app/a", "1")
        command("kv", "put", "app/b", "2")
        yield command


def test_audit_lists_the_newest_change_first(run):
    result = run("audit", "--limit", "1")
    _header, row = result.stdout.splitlines()
    assert row.endswith(
        "this machine\thttp\texample.com.\trecords changed: +www.example.com. 300 IN A 192.0.2.1"
    )
    assert "continue with --before" in result.stderr


def test_audit_prints_diffs(run):
    assert run("audit", "--kind", "records", "--diff").stdout.splitlines()[1:] == [
        "example.com.: records changed",
        "+www.example.com. 300 IN A 192.0.2.1",
    ]


@pytest.mark.parametrize(
    ("option", "time", "count"),
    [
        ("--since", "1h", 2),
        ("--until", "1h", 0),
        ("--since", "2020-03-01", 2),
        ("--until", "2020-03-01T14:30", 0),
    ],
)
def test_audit_takes_ages_and_dates(run, option, time, count):
    assert (
        len(json.loads(run("audit", "--zone", "example.com", option, time, "--json").stdout)["entries"])
        == count
    )


def test_audit_rejects_an_unknown_time(run):
    assert "neither a time nor an age" in run("audit", "--since", "yesterday", code=Exit.USAGE).stderr


@pytest.mark.parametrize(
    "command", [("delete", "--prefix", "app/"), ("copy", "app/", "dry/"), ("export", "--prefix", "app/")]
)
def test_dry_run_lists_the_keys(run, command):
    before = run("kv", "scan").stdout
    assert run("kv", *command, "--dry-run").stdout.splitlines() == [
        f"{command[0]} app/a",
        f"{command[0]} app/b",
        "dry run, nothing was changed: 2 keys with 2 bytes",
    ]
    assert run("kv", "scan").stdout == before


def test_copy_reports_skipped_keys(run):
    run("kv", "put", "new/a", "old")
    assert run("kv", "copy", "app/", "new/").stdout.startswith("copied 1 key, skipped 1 whose copy already")
