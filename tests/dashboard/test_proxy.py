"""The dashboard behind nginx and Caddy, with the manual's configurations: sub-paths, sign-on and sign-out."""

import json
import os
import ssl
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cache
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from playwright.sync_api import Page, expect

from tests.dashboard.sign_on import Authorizer, OidcProvider, serving
from tests.support.cli.documented import ROOT, blocks, blocks_for, fill_placeholders
from tests.support.e2e.browser import (
    NARROW,
    WIDE,
    button,
    cells,
    choose,
    enter,
    link,
    look,
    opened,
    shows,
    visit,
)
from tests.support.e2e.clients import HOST, Answer, http_request
from tests.support.e2e.cluster import NodeProcess, environment_without_aspen, wait_settled
from tests.support.e2e.forked import run_aspen
from tests.support.e2e.ports import free_port
from tests.support.http.proxies import (
    CADDY,
    NAME,
    PROXIES,
    Https,
    is_open,
    proxy,
    send_request,
    write_certificate,
)
from tests.support.peers.daemon import Daemon
from tests.support.programs import require
from tests.support.tiers import matrix
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0, reason="proxies run as other users"),
]

GUIDE = "how-to/single-sign-on.md"
REFERENCE = "reference/tls-and-proxies.md"
BLOCKS = {
    page: [block.code for block in blocks(ROOT / "docs" / page) if block.language != "sh"]
    for page in (GUIDE, REFERENCE)
}
NODE, SSO, OAUTH2_PROXY, NGINX_SSO, CADDY_SSO = BLOCKS[GUIDE]
NGINX, PASSWORD, CADDY_SITE = BLOCKS[REFERENCE]
RECIPES = {
    "nginx": NGINX,
    "caddy": CADDY_SITE,
    "nginx-password": NGINX.replace("location /aspen/ {\n", "location /aspen/ {\n" + PASSWORD),
    "nginx-sso": NGINX_SSO,
    "caddy-sso": CADDY_SSO,
}
CARELESS = NGINX.replace("client_max_body_size 512m;", "").replace(
    "location /aspen/ {\n", "location /aspen/ {\nproxy_set_header Host $host;\n" + PASSWORD
)
"""A common configuration, which drops the port from `Host` and limits bodies to 1 MB."""
SITE_NAME = "dns.localhost"  # Chromium resolves such names to loopback by itself.
TOKEN = "a token that only tests know"
BASIC = {"username": "team", "password": "a password"}
FORGED = {"Remote-User": "alice@example.com", "Remote-Groups": "dns-admins"}
ZONE = "$TTL 300\n@ SOA ns1 hostmaster 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.53\napi A 192.0.2.17\n"
LARGE_ZONE = (ZONE + f"; {'x' * 1_000}\n" * 1_500).encode()


class Site:
    """A node with the manual's settings, and the proxies in front of it."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.admin_port = free_port()
        self.authorizer_port = stack.enter_context(serving(Authorizer))
        self.port = cache(lambda recipe: stack.enter_context(self.proxy(recipe, self.authorizer_port)))
        """Returns the port of a recipe's proxy, which is started on first use."""
        write_certificate(folder)
        (folder / "aspen.htpasswd").write_text(f"{BASIC['username']}:{{PLAIN}}{BASIC['password']}\n")
        (folder / "aspen.toml").write_text(
            self.adapt(NODE + SSO.replace('"www-data"', '"www-data", "caddy"'))
        )
        self.node = NodeProcess(1, folder / "node", workers=0)
        self.node.init = True
        self.node.admin_port = self.admin_port
        self.node.settings = {"ASPEN_CONFIG": str(folder / "aspen.toml"), "ASPEN_ADMIN_TOKEN": TOKEN}
        wait_settled(stack.enter_context(self.node))

    def adapt(self, text: str) -> str:
        for directory in (f"/etc/letsencrypt/live/{NAME}", "/etc/nginx"):
            text = text.replace(directory, str(self.folder))
        return text.replace("8081", str(self.admin_port)).replace(NAME, SITE_NAME)

    @contextmanager
    def proxy(self, recipe: str, authorizer_port: int, port: int = 0) -> Iterator[int]:
        program = recipe.partition("-")[0]
        text = {**RECIPES, "nginx-careless": CARELESS}[recipe].replace("listen 9443", f"listen {HOST}:PORT")
        text = text.replace(":9443 {", f":PORT {{\nbind {HOST}")
        text = text.replace(":4180", ":NODE").replace(":9091", ":NODE")
        site = (CADDY if program == "caddy" else "") + self.adapt(text)
        with proxy(program, PROXIES[program][0], authorizer_port, site, port=port) as bound:
            wait_until(lambda: has_certificate(bound), "the proxy serves HTTPS")
            yield bound

    def api(self, method: str, path: str, body: dict | bytes | None = None) -> Answer:
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        response = http_request(self.admin_port, method, path, data, {"Authorization": f"Bearer {TOKEN}"})
        assert response.status in (200, 201), response.body
        return response

    def create_zone(self, name: str) -> str:
        self.api("POST", f"/v1/zones/{name}/import", ZONE.encode())
        return name

    def last_author(self, zone: str) -> str:
        return self.api("GET", f"/v1/zones/{zone}/history?limit=1").json["changes"][0]["by"]


def connect(port: int) -> Https:
    return Https(port, name=SITE_NAME)


def has_certificate(port: int) -> bool:
    with suppress(ssl.SSLError):
        return bool(send_request(connect(port), "GET", "/"))
    return False


def address(port: int) -> str:
    return f"https://{SITE_NAME}:{port}/aspen"


def admin_headers(recipe: str) -> dict[str, str]:
    if recipe.endswith("-sso"):
        return {"Cookie": "session=alice"}
    if recipe.endswith("-password"):
        return {
            "Authorization": f"Basic {b64encode(':'.join(BASIC.values()).encode()).decode()}",
            "Aspen-Token": TOKEN,
        }
    return {"Authorization": f"Bearer {TOKEN}"}


@pytest.fixture(scope="module")
def site():
    with TemporaryDirectory() as folder, ExitStack() as stack:
        Path(folder).chmod(0o755)  # nginx's workers read the password file.
        started = Site(Path(folder), stack)
        started.api("PUT", "/v1/grants/group:dns-admins", {"admin": True})
        yield started


@pytest.fixture(params=matrix([WIDE, NARROW], in_ci=[WIDE]))
def width(request):
    return request.param


def sign_in_with_token(page: Page, token: str) -> None:
    enter(page.get_by_role("dialog").get_by_label("Token", exact=True), token)
    expect(page.get_by_role("dialog")).to_be_hidden()


def stage_edit(page: Page, zone: str) -> None:
    visit(page, f"zones/{zone}")
    button(page, "Edit api A 192.0.2.17").click()
    page.keyboard.insert_text("192.0.2.66")
    expect(page.get_by_role("list", name="Diff")).to_contain_text("192.0.2.66")


def save_edit(page: Page) -> None:
    button(page, "Save 1 change").click()
    shows(page, "Saved 1 change.")


def stored_keys(page: Page) -> list[str]:
    return page.evaluate("[...Object.keys(localStorage), ...Object.keys(sessionStorage)]")


def sign_out(page: Page) -> None:
    page.locator("#who").click()
    page.get_by_role("menuitem", name="Sign out").click()


def test_every_block_is_used(request):
    assert blocks_for(request) == BLOCKS


@pytest.mark.parametrize("recipe", RECIPES)
def test_large_zone_file_is_imported(site, recipe):
    path = f"/aspen/v1/zones/large.{recipe}.example/import"
    response = send_request(connect(site.port(recipe)), "POST", path, LARGE_ZONE, **admin_headers(recipe))
    assert response.status in (200, 201), response.body


@pytest.mark.parametrize("recipe", RECIPES)
def test_watch_is_streamed(site, recipe):
    with closing(connect(site.port(recipe))) as watch:
        watch.request("GET", f"/aspen/v1/watch?prefix={recipe}", headers=admin_headers(recipe))
        events = watch.getresponse()
        assert events.readline().startswith(b"retry: ")
        site.api("PUT", f"/v1/kv/{recipe}", b"watched")
        assert any(b64encode(b"watched") in line for line in iter(events.readline, b""))


@pytest.mark.parametrize("recipe", RECIPES)
def test_escapes_in_paths_arrive_unchanged(site, recipe):
    key = f"escaped.{recipe}%2F%2Fa%3Fb%25%20%C3%BC"
    send_request(connect(site.port(recipe)), "PUT", f"/aspen/v1/kv/{key}", b"x", **admin_headers(recipe))
    [entry] = site.api("GET", f"/v1/kv?prefix=escaped.{recipe}%2F").json["entries"]
    assert b64decode(entry["key"]).decode() == f"escaped.{recipe}//a?b% ü"


def test_command_works_under_a_sub_path(site):
    options = ["--addr", f"https://{HOST}:{site.port('nginx')}/aspen/ui/", "--token", TOKEN]
    environment = environment_without_aspen() | {"SSL_CERT_FILE": str(site.folder / "fullchain.pem")}
    run_aspen("kv", "put", "command/a b", "proxied", *options, environment=environment, check=True)
    assert run_aspen("kv", "get", "command/a b", *options, environment=environment).stdout == "proxied\n"


@pytest.mark.parametrize("recipe", ["nginx", "caddy", "nginx-sso", "caddy-sso"])
def test_forged_headers_sign_nobody_in(site, recipe):
    assert send_request(connect(site.port(recipe)), "GET", "/aspen/v1/zones", **FORGED).status in (302, 401)


@pytest.mark.parametrize("recipe", ["nginx-sso", "caddy-sso"])
def test_forged_headers_are_replaced(site, recipe):
    client = connect(site.port(recipe))
    caller = send_request(client, "GET", "/aspen/v1/tokens/self", Cookie="session=carol", **FORGED).json
    assert caller["name"] == "carol@example.com"
    assert "admin" not in caller


@pytest.mark.parametrize("recipe", matrix(["nginx-careless", "caddy"], in_ci=["nginx-careless"]))
def test_record_is_saved_under_a_sub_path(browser, site, recipe):
    zone = site.create_zone(f"saved.{recipe}.example")
    with opened(
        browser, address(site.port(recipe)), ignore_https_errors=True, http_credentials=BASIC
    ) as page:
        sign_in_with_token(page, TOKEN)
        stage_edit(page, zone)
        save_edit(page)
    assert site.last_author(zone) == "admin token"


@pytest.fixture
def editing(browser, site, width, request):
    """Yield a page on which an administrator has an unsaved edit, and the name of its zone."""
    zone = site.create_zone(f"{request.node.originalname.replace('_', '-')}.{width}.example")
    with opened(browser, address(site.port("nginx")), width, ignore_https_errors=True) as page:
        sign_in_with_token(page, TOKEN)
        stage_edit(page, zone)
        yield page, zone


def test_sign_out_leaves_nothing_in_any_tab(editing):
    page, _ = editing
    other_tab = page.context.new_page()
    other_tab.goto(page.url)
    sign_in_with_token(other_tab, TOKEN)
    shows(other_tab, "192.0.2.66")
    sign_out(page)
    look(page, "sign-out")
    button(page, "Discard and sign out").click()
    expect(page.get_by_role("dialog", name="Sign in with a token")).to_be_visible()
    expect(other_tab.locator("h1")).to_have_text("Signed out")
    look(other_tab, "signed-out")
    assert stored_keys(page) == stored_keys(other_tab) == []


def test_next_token_sees_no_drafts(editing, site, width):
    page, zone = editing
    token = site.api("PUT", f"/v1/tokens/next-{width}", {"write": [f"zone:{zone}"]}).json["token"]
    choose(page, "admin", "Sign in with a token")
    with page.expect_event("load"):
        enter(page.get_by_role("dialog").get_by_label("Token", exact=True), token)
    expect(button(page, "Edit api A 192.0.2.17")).to_be_visible()
    assert "192.0.2.66" not in page.content()


@pytest.mark.parametrize("access", ["read", "write"])
def test_replacement_token_keeps_only_what_it_may_save(browser, site, access):
    zone = site.create_zone(f"renewed-{access}.example")
    old = site.api("PUT", f"/v1/tokens/old-{access}", {"write": [f"zone:{zone}"]}).json["token"]
    new = site.api("PUT", f"/v1/tokens/new-{access}", {access: [f"zone:{zone}"]}).json["token"]
    with opened(browser, address(site.port("nginx")), ignore_https_errors=True) as page:
        sign_in_with_token(page, old)
        stage_edit(page, zone)
        site.api("DELETE", f"/v1/tokens/old-{access}")
        with page.expect_event("load"):
            enter(page.get_by_role("dialog").get_by_label("Token", exact=True), new)
        shows(page, "192.0.2.53")
        assert ("192.0.2.66" in page.content()) == (access == "write")
        assert not [key for key in stored_keys(page) if "token old" in key]


def test_next_user_sees_no_drafts(browser, site, width):
    zone = site.create_zone(f"expired-{width}.example")
    with opened(browser, address(site.port("nginx-sso")), width, ignore_https_errors=True) as page:
        link(page, "alice").click()
        stage_edit(page, zone)
        page.context.clear_cookies()
        page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        shows(page, "Your session at the proxy has ended")
        button(page, "Sign in").click()
        link(page, "carol").click()
        shows(page, "You are signed in as carol@example.com, without permissions")
        look(page, "no-access")
        assert stored_keys(page) == []


def delegate_and_edit(page: Page, site: Site, zone: str, sign_in) -> None:
    """Alice gives Bob's group a zone and signs out. Bob then changes a record."""
    sign_in("alice")
    expect(page.locator("#who")).to_have_text("alice@example.com")
    link(page, "Access").click()
    button(page, "Grant access…").click()
    page.get_by_label("Name", exact=True).fill("wéb")
    page.get_by_label(f"Write {zone}").check()
    look(page, "grant")
    button(page, "Save").click()
    shows(page, "Saved the permissions of wéb")
    assert ["wéb", "group", f"Write: {zone}", "Actions"] in cells(page, "Users and groups")
    look(page, "access")
    sign_out(page)

    sign_in("bob")
    expect(page.locator("#who")).to_have_text("bob@example.com")
    stage_edit(page, zone)
    save_edit(page)
    link(page, "History").click()
    shows(page, "user bob@example.com")
    look(page, "history")
    assert site.last_author(zone) == "user bob@example.com"
    site.api("DELETE", "/v1/grants/group:w%C3%A9b")


def test_users_sign_on_under_their_names(browser, site, width):
    zone = site.create_zone(f"web-{width}.example")
    with opened(browser, address(site.port("nginx-sso")), width, ignore_https_errors=True) as page:
        delegate_and_edit(page, site, zone, lambda name: link(page, name).click())


@pytest.mark.nightly
def test_editing_a_grant_keeps_resources_that_do_not_exist(browser, site):
    site.api("PUT", "/v1/grants/user:dave", {"read": ["keys:a/b/"], "write": ["zone:future.example"]})
    with opened(browser, address(site.port("nginx-sso")), ignore_https_errors=True) as page:
        link(page, "alice").click()
        link(page, "Access").click()
        choose(page, "Actions for user dave", "Edit")
        page.get_by_label("Read packets").check()
        button(page, "Save").click()
        shows(page, "Read: keys a/b/…, packets")
        shows(page, "Write: future.example")
        choose(page, "Actions for user dave", "Revoke")
        page.get_by_role("dialog").get_by_role("button", name="Revoke").click()
        shows(page, "Revoked the grant of dave")


def test_password_is_asked_for_once(browser, site):
    challenges = []

    def answer(event: dict) -> None:
        challenges.append(event["request"]["url"])
        credentials = {"response": "ProvideCredentials", **BASIC}
        devtools.send(
            "Fetch.continueWithAuth", {"requestId": event["requestId"], "authChallengeResponse": credentials}
        )

    with closing(browser.new_context(ignore_https_errors=True)) as context:
        page = context.new_page()
        devtools = context.new_cdp_session(page)
        devtools.on("Fetch.authRequired", answer)
        devtools.on(
            "Fetch.requestPaused",
            lambda event: devtools.send("Fetch.continueRequest", {"requestId": event["requestId"]}),
        )
        devtools.send("Fetch.enable", {"handleAuthRequests": True})
        page.goto(address(site.port("nginx-password")) + "/ui/")
        enter(page.get_by_role("dialog").get_by_label("Token", exact=True), "a wrong one")
        shows(page, "The token was rejected")
        sign_in_with_token(page, TOKEN)
        expect(page.locator("h1")).to_have_text("Overview")
        devtools.send("Fetch.disable")
    assert len(challenges) == 1


@pytest.mark.nightly
def test_size_limit_of_a_proxy_is_explained(browser, site):
    file = {
        "name": "large.zone",
        "mimeType": "text/plain",
        "buffer": b"$ORIGIN large.example.\n" + LARGE_ZONE,
    }
    with opened(
        browser, address(site.port("nginx-careless")), ignore_https_errors=True, http_credentials=BASIC
    ) as page:
        sign_in_with_token(page, TOKEN)
        visit(page, "zones/new/file")
        page.get_by_label("Zone file").set_input_files(file)
        shows(page, "larger than the proxy in front of the node allows")


@contextmanager
def oauth2_proxy(site: Site, site_port: int) -> Iterator[int]:
    """Run the real oauth2-proxy with the manual's configuration, and yield its port."""
    require("oauth2-proxy")
    port = free_port()
    with serving(OidcProvider) as provider_port:
        text = fill_placeholders(OAUTH2_PROXY, client_secret="a secret", cookie_secret="0123456789abcdef" * 2)
        text = (
            text.replace(NAME, SITE_NAME).replace(":9443/", f":{site_port}/").replace(':4180"', f':{port}"')
        )
        config = site.folder / "oauth2-proxy.cfg"
        config.write_text(text.replace("https://id.example.com", f"http://{HOST}:{provider_port}"))
        with Daemon(["oauth2-proxy", "--config", str(config)], site.folder).start():
            wait_until(lambda: is_open(port), "oauth2-proxy listens")
            yield port


@pytest.mark.nightly
def test_sign_on_through_oauth2_proxy(browser, site):
    zone = site.create_zone("oauth2.example")
    port = free_port()
    with (
        oauth2_proxy(site, port) as authorizer_port,
        site.proxy("nginx-sso", authorizer_port, port),
        closing(browser.new_context(ignore_https_errors=True, extra_http_headers=FORGED)) as context,
    ):
        page = context.new_page()

        def sign_in(name: str) -> None:
            button(page, "Sign in with OpenID Connect").click()
            link(page, name).click()

        # Every request claims to be Alice's, and yet Bob stays Bob.
        page.goto(address(port))
        delegate_and_edit(page, site, zone, sign_in)
        shows(page, "You are signed in as bob@example.com, without permissions")
    with closing(HTTPConnection(HOST, site.admin_port, source_address=("127.0.0.2", 0))) as elsewhere:
        elsewhere.request("GET", "/v1/zones", headers=FORGED)
        assert elsewhere.getresponse().status == 401
