"""What the command line shows of the cluster's own edits of delegations."""

import json
import shlex

import pytest

from tests.support.cli.runner import Exit, aspen

pytestmark = pytest.mark.slow


@pytest.fixture
def run(single_node):
    def run(line, **options):
        return aspen(*shlex.split(line), "--addr", single_node.addr, **options)

    run("view set internal --network 10.0.0.0/8")
    run("zone create example.com --ns ns.example.net.")
    run("zone secure example.com")
    run("record set vpn.corp.example.com A 192.0.2.1")
    yield run
    run("zone delete corp.example.com", code=None)
    run("zone delete example.com")


def test_dry_runs_and_the_history_show_delegations(run):
    create = "zone create corp.example.com --ns dc.example.net."
    dry_run = run(f"{create} --dry-run", says="delegations in example.com.\n; +corp.example.com. ")
    assert "delegations" not in dry_run.stdout
    run(create)
    move = "zone configure corp.example.com --view internal"
    edits = json.loads(run(f"{move} --dry-run --json").stdout)["dry_run"]["delegations"]
    (removal,), (addition,) = edits["example.com."], edits["example.com..internal"]
    assert removal["before"]["data"] == addition["after"]["data"] == ["dc.example.net."]
    run(move)
    run("zone delete corp.example.com --dry-run", says="example.com..internal\n; -corp.example.com. ")

    removed, added, *_ = json.loads(run("zone log example.com --delegations --json").stdout)["changes"]
    (moved,) = json.loads(run("zone log example.com..internal --delegations --json").stdout)["changes"]
    assert removed["removed"] == added["added"] == moved["added"] != []
    assert (moved["by"], moved["source"]) == ("the cluster", "delegation")


def test_undo_passes_over_delegations(run):
    run("zone create corp.example.com --ns dc.example.net.")
    latest = json.loads(run("zone log example.com --delegations --json").stdout)["changes"][0]
    run(f"zone undo example.com {latest['serial']}", code=Exit.NOT_FOUND, says="maintains this delegation")
    run("zone undo example.com", code=Exit.FAILED, says="vpn.corp")
    run("zone undo example.com --yes --since")
    assert "vpn" not in run("zone export example.com").stdout
    assert "dc.example.net." in run("zone export example.com").stdout


def test_newest_listed_change_can_be_undone(run):
    """Scripts and older clients read the newest change, and then undo it by its number."""
    before = run("zone log example.com").stdout
    run("zone create corp.example.com --ns dc.example.net.")
    assert run("zone log example.com").stdout == before
    page = json.loads(run("zone log example.com --limit 1 --json").stdout)
    assert page["more"]
    run(f"zone undo example.com --number {page['changes'][0]['number']}")
    assert "vpn" not in run("zone export example.com").stdout


def test_history_ends_if_only_delegations_are_left(run):
    run("zone create corp.example.com --ns dc.example.net. --view internal")
    run("record set www.example.com..internal A 10.0.0.1")
    log = "zone log example.com..internal --limit 1 --json"
    assert not json.loads(run(log).stdout)["more"]
    assert json.loads(run(f"{log} --delegations").stdout)["more"]


def test_private_zone_warns_of_the_public_names_that_it_hides(run):
    hidden = "example.com. has at vpn.corp.example.com."
    run("zone create corp.example.com --ns dc.example.net. --view internal", says=hidden)
    assert hidden in run("zone check corp.example.com", code=None).stdout
    run("record set vpn.corp.example.com A 10.0.0.1")
    assert hidden not in run("zone check corp.example.com", code=None).stdout
