"""A fault on one member shows on another, in the command, the route, the metric and the page."""

import json
from unittest.mock import patch

import pytest

from aspen.client import SyncClient
from aspen.cluster.health.codes import CODES
from tests.cluster.health.causes import CAUSES
from tests.cluster.health.scene import three_members
from tests.support.cli.runner import aspen, on_terminal
from tests.support.e2e.browser import chromium, opened
from tests.support.real_node import set_limit, url_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.thorough

OUTSIDE_A_CLUSTER = {"not_a_member", "member_removed"}


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    with pytest.MonkeyPatch.context() as monkeypatch:
        set_limit(monkeypatch, "PROBLEMS_REUSE_MS", 0)
        with three_members(tmp_path_factory.mktemp("problems")) as scene:
            yield scene


@pytest.fixture
def scene(members):
    members.wait_for()
    return members


@pytest.fixture(scope="module")
def page(members):
    with chromium() as browser, opened(browser, f"{members.url}/ui/") as page:
        yield page


def test_every_code_has_a_cause():
    assert CAUSES.keys() | OUTSIDE_A_CLUSTER == CODES.keys()


@pytest.mark.parametrize("code", CAUSES)
def test_problem_shows_on_another_member_until_it_ends(scene, code):
    with CAUSES[code](scene):
        [problem] = scene.wait_for(code)
        subject = problem["subject"]
        assert bool(subject["name"]) == (subject["kind"] != "cluster")
        assert bool(problem["members"]) == (CODES[code].is_local or code == "no_quorum")
        assert "this node" not in problem["summary"]
        _header, line = scene.aspen("problems", code=1).stdout.splitlines(keepends=True)
        assert line.startswith(f"{problem['severity']}\t{code}\t{subject['name'] or 'cluster'}\t")
        assert line.endswith(f"\t{problem['remedy']}\n")
        assert scene.gauge() == [
            {
                "code": code,
                "severity": problem["severity"],
                "kind": subject["kind"],
                "subject": subject["name"],
            }
        ]
    scene.wait_for()
    assert scene.aspen("problems").stdout == ""
    assert scene.gauge() == []


def test_only_the_list_fails_for_a_sick_neighbor(scene, capsys):
    summary = "ns3 has little or no disk space left: the data directory's disk is 96 % full."
    assert scene.request("GET", "/v1/problems?fail=true")[0] == 200
    with CAUSES["disk_full"](scene), CAUSES["service_degraded"](scene):
        scene.wait_for("disk_full", "service_degraded")
        status, body = scene.request("GET", "/v1/problems?fail=true")
        assert (status, json.loads(body)["reason"]) == (503, summary)
        assert {scene.request("GET", path)[0] for path in ("/v1/problems", "/health", "/readyz")} == {200}
        assert scene.aspen("health").stderr.startswith("healthy")
        assert f"! cluster: {summary}\n  → Free some space" in scene.aspen("doctor").stderr
        shown = " ".join(on_terminal("problems", "--addr", scene.url, code=1).split())
        assert shown.startswith("critical disk_full ns3 since ")
        assert f"{summary} → Free some space" in shown
        with SyncClient([scene.url]) as client:
            assert client.problems().problems[0].summary == summary
    scene.wait_for()
    assert on_terminal("problems", "--addr", scene.url) == ""
    assert "No problems." in capsys.readouterr().err


def test_doctor_gives_the_remedy_for_the_cause_once(scene):
    with CAUSES["disk_failing"](scene):
        report = json.loads(aspen("doctor", "--json", "--addr", url_of(scene.victim), code=1).stdout)
    [finding] = [each for each in report["findings"] if "Input/output error" in each["message"]]
    assert finding["hint"] == CODES["disk_failing"].remedy


def test_token_sees_only_what_it_may_read(scene):
    def token(name, *resources):
        return json.loads(scene.request("PUT", f"/v1/tokens/{name}", {"read": resources})[1])["token"]

    def seen(secret):
        return [(each["code"], each["subject"]["name"]) for each in scene.problems(secret)]

    with CAUSES["disk_full"](scene), CAUSES["service_down"](scene), CAUSES["forward_rule_failing"](scene):
        scene.wait_for("disk_full", "service_down", "forward_rule_failing")
        assert seen(token("other", "zone:other.test", "keys:aspen/services/web2/")) == []
        assert seen(token("web", "keys:aspen/services/web/")) == [("service_down", "web")]
        zones = token("zones", "zone:*")
        assert seen(zones) == [("forward_rule_failing", "corp.test")]
        assert "ns3" not in str(scene.problems(zones))
        assert "may not read" in scene.aspen("problems", "--token", zones, code=1).stderr
        monitor = token("monitor", "cluster")
        assert seen(monitor) == [("disk_full", "ns3"), ("service_down", ""), ("forward_rule_failing", "")]
        shown = str([scene.problems(monitor), scene.gauge(monitor)])
        assert not any(secret in shown for secret in ("web", "corp", "192.0.2"))


def test_member_that_is_connected_but_silent_is_a_problem(scene, monkeypatch):
    set_limit(monkeypatch, "PROBLEMS_MEMBER_TIMEOUT_MS", 200)
    with patch.object(scene.victim.problems._requests, "_answer", None):
        [problem] = scene.wait_for("member_unreachable")
        assert problem["summary"] == "ns3 is unreachable: it didn't answer."
        assert scene.wait_for("member_unreachable") == [problem]


def test_backup_of_any_member_ends_the_problem(scene, tmp_path):
    with CAUSES["backups_stopped"](scene):
        scene.wait_for("backups_stopped")
        scene.aspen("cluster", "backup", str(tmp_path / "backup"))
        scene.wait_for()
    (scene.nodes[1].config.data_path / "backups.json").unlink()


def test_node_outside_the_cluster_reports_only_that(scene):
    node = scene.start(4)

    def codes():
        return [problem.code for problem in scene.run(node.problems.gather()).problems]

    assert codes() == ["not_a_member"]
    scene.add_learner(node)
    wait_until(lambda: codes() == [], "the node is a member")
    scene.aspen("cluster", "remove", "4")
    wait_until(lambda: codes() == ["member_removed"], "the node knows of its removal")
    scene.run(scene.nodes.pop(4).shutdown())


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    [code if code == "disk_full" else pytest.param(code, marks=pytest.mark.nightly) for code in CAUSES],
)
def test_problem_shows_on_the_page_of_another_member(scene, page, code):
    with CAUSES[code](scene):
        [problem] = scene.wait_for(code)
        page.reload()
        card = page.locator(f'ul.attention > li[data-code="{code}"]')
        assert card.get_attribute("data-subject") == problem["subject"]["name"]
    scene.wait_for()
    page.reload()
    page.get_by_text("Nothing needs attention").wait_for()
