"""Tests of how the dashboard's files are served: headers, access rules and the content security policy."""

import re
from pathlib import Path

import pytest

from tests.support.http.http_fakes import Client

pytestmark = pytest.mark.both_loops

FOLDER = Path(__file__).parents[2] / "aspen" / "dashboard"
NAMES = sorted(str(path.relative_to(FOLDER)) for path in FOLDER.rglob("*.*"))


async def test_files_are_served_with_security_and_cache_headers(empty_node):
    policy = (await empty_node.get("/ui/")).headers["content-security-policy"]
    types = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
    types["json"] = "application/json"
    for name in NAMES:
        response = await empty_node.get(f"/ui/{name}")
        assert (response.status, response.body) == (200, (FOLDER / name).read_bytes())
        assert response.headers["content-type"].startswith(types[name.rpartition(".")[2]])
        assert response.headers["content-security-policy"] == policy
        assert response.headers["x-content-type-options"] == "nosniff"
        assert response.headers["referrer-policy"] == "no-referrer"
        assert response.headers["cache-control"] == "no-cache"
        assert "access-control-allow-origin" not in response.headers
        revalidated = await empty_node.get(
            f"/ui/{name}", If_None_Match=f'W/"other", {response.headers["etag"]}'
        )
        assert (revalidated.status, revalidated.body, revalidated.headers["etag"]) == (
            304,
            b"",
            response.headers["etag"],
        )


async def test_only_dashboard_files_are_served(empty_node):
    moved = await empty_node.get("/ui")
    assert (moved.status, moved.headers["location"]) == (308, "ui/")
    page = await empty_node.get("/ui/")
    assert page.body == (FOLDER / "index.html").read_bytes()
    head = await empty_node.request("HEAD", "/ui/")
    assert (head.status, head.body, head.headers["etag"]) == (200, b"", page.headers["etag"])
    for name in ("nothing.js", "../admin.py", "%2e%2e/limits.py", "a/b", "/"):
        assert (await empty_node.get(f"/ui/{name}")).error == (404, "not_found")
    assert (await empty_node.get("/ui/?token=secret")).error == (400, "bad_query")
    assert (await empty_node.put("/ui/app.js", b"x")).error == (405, "method_not_allowed")


async def test_policy_blocks_external_and_inline_content(empty_node):
    policy = (await empty_node.get("/ui/")).headers["content-security-policy"]
    rules = dict(rule.split(" ", 1) for rule in policy.split("; "))
    assert rules["default-src"] == "'none'"
    assert {rules[name] for name in ("script-src", "style-src", "connect-src")} == {"'self'"}
    assert rules["frame-ancestors"] == rules["form-action"] == rules["base-uri"] == "'none'"
    assert "unsafe" not in policy
    assert rules["require-trusted-types-for"] == "'script'"


@pytest.mark.parametrize("name", NAMES)
def test_file_has_no_external_hosts_or_html_injection(name):
    text = (FOLDER / name).read_text()
    hosts = set(re.findall(r"(?:https?:)?//([\w.-]+\.\w+)", text))
    assert hosts <= {"www.w3.org", "relay.example"}, "only the SVG namespace and an example are allowed"
    for word in ("innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "new Function"):
        assert word not in text
    if name.endswith(".html"):
        assert not re.search(r"\sstyle=|<style|\son\w+=|<script>", text)


async def test_page_needs_no_token_but_its_data_does(nodes):
    node = await nodes.start(admin_token="a token of tests")
    assert (await node.get("/ui/", Sec_Fetch_Site="cross-site", Sec_Fetch_Mode="navigate")).status == 200
    assert (await node.get("/v1/cluster/status")).error == (401, "unauthorized")
    assert (await node.get("/metrics")).error == (401, "unauthorized")


async def test_dashboard_is_loopback_only_without_a_token(nodes, empty_node):
    public = await nodes.start(http_addr="0.0.0.0:0", admin_addr="127.0.0.1:0")
    admin = Client(public.admin_address)
    non_admin = await nodes.start(admin_addr="127.0.0.1:0")
    for client, host, error in (
        (empty_node, "localhost", None),
        (empty_node, "aspen.example", (403, "forbidden_host")),
        (admin, "localhost", None),
        (admin, "aspen.example", (403, "forbidden_host")),
        (public, "localhost", (404, "no_admin_routes")),
        (non_admin, "localhost", (404, "no_admin_routes")),
    ):
        page = await client.get("/ui/", Host=host)
        assert page.error == error if error else page.status == 200
        moved = await client.get("/", Host=host, Accept="text/html,*/*;q=0.8")
        assert (moved.status, moved.headers.get("location")) == ((200, None) if error else (302, "ui/"))
        banner = await client.get("/", Host=host)
        assert (banner.status, banner.headers["content-type"]) == (200, "text/plain; charset=utf-8")
        assert banner.body.startswith(b"This is Aspen")


def test_dashboard_reads_only_documented_metrics():
    reference = (Path(__file__).parents[2] / "docs" / "reference/metrics.md").read_text()
    text = "\n".join((FOLDER / name).read_text() for name in NAMES)
    read = {re.sub(r"_(count|bucket)$", "", name) for name in re.findall(r"aspen_[a-z_]+", text)}
    assert len(read) > 8
    assert {name for name in read if f"`{name}`" not in reference} == set()
