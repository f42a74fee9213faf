"""Real proxies in front of real nodes: what they forward is never an administrator's, and the manual's
configurations serve what it says."""

import http.client
import os
import shutil
import socket
import ssl
import subprocess
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import dns.message
import pytest
from clients import HOST, Answer, http_request, sign
from cluster import NodeProcess
from documented import ROOT, blocks_for
from ports import free_port
from processes import end_with_parent, wait_until

pytestmark = [pytest.mark.long, pytest.mark.skipif(os.geteuid() != 0, reason="proxies run as other users")]

NAME = "dns.example.com"
NGINX = """
daemon off; user USER; pid FOLDER/pid; error_log stderr;
events {}
http { access_log off; include FOLDER/site.yml; }
"""
NGINX_SITE = "server { listen 127.0.0.1:PORT; location / { proxy_pass http://127.0.0.1:NODE; } }"
CADDY = "{\nadmin off\nauto_https disable_redirects\nlocal_certs\nskip_install_trust\nhttps_port PORT\n}\n"
CADDY_SITE = "http://:PORT {\nreverse_proxy 127.0.0.1:NODE\n}\n"
HAPROXY = """
defaults
  mode http
  timeout connect 5s
  timeout client 50s
  timeout server 50s
listen site
  bind 127.0.0.1:PORT
  server node 127.0.0.1:NODE
"""
TRAEFIK = ["--entryPoints.web.address=127.0.0.1:PORT", "--providers.file.filename=FOLDER/site.yml"]
TRAEFIK_SITE = """
http:
  routers: {all: {rule: 'PathPrefix(`/`)', service: node}}
  services: {node: {loadBalancer: {servers: [{url: 'http://127.0.0.1:NODE'}]}}}
"""
PROXIES = {
    "nginx": ("www-data", NGINX, NGINX_SITE, ["-c", "FOLDER/main"]),
    "caddy": ("caddy", "", CADDY_SITE, ["run", "--adapter", "caddyfile", "--config", "FOLDER/site.yml"]),
    "haproxy": ("haproxy", HAPROXY, "", ["-db", "-f", "FOLDER/main"]),
    "traefik": ("nobody", "", TRAEFIK_SITE, TRAEFIK),
}
"""Name → packaged user, main file, file of the site with the program's defaults, arguments."""


@contextmanager
def proxy(name: str, user: str, node_port: int, site: str = "") -> Iterator[int]:
    """The port of a proxy that runs as this user."""
    if shutil.which(name) is None:
        pytest.skip(f"needs {name}")
    _, main, default_site, arguments = PROXIES[name]
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        shutil.chown(folder, user)

        def filled_in(text: str) -> str:
            for word, value in {"FOLDER": folder, "USER": user, "PORT": port, "NODE": node_port}.items():
                text = text.replace(word, str(value))
            return text

        for file, text in (("main", main), ("site.yml", site or default_site)):
            (Path(folder) / file).write_text(filled_in(text))
        process = subprocess.Popen(
            [name, *map(filled_in, arguments)],
            env=os.environ | {"HOME": folder, "XDG_DATA_HOME": folder, "XDG_CONFIG_HOME": folder},
            user="root" if name == "nginx" else user,  # nginx gives up root's rights by itself
            preexec_fn=end_with_parent,
        )
        try:
            wait_until(lambda: is_open(port) or process.poll() is not None, f"{name} listens")
            yield port
        finally:
            process.terminate()
            process.wait(30)


def is_open(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


@contextmanager
def node(folder: Path, **settings: str) -> Iterator[NodeProcess]:
    one = NodeProcess(1, folder)
    one.init, one.settings = True, settings
    try:
        one.start()
        one.wait_ready()
        yield one
    finally:
        one.end_whatever_is_left()


@pytest.fixture(scope="module")
def default(tmp_path_factory):
    with node(tmp_path_factory.mktemp("default") / "node") as one:
        yield one


@pytest.fixture(scope="module")
def behind(tmp_path_factory):
    """A node with the manual's settings."""
    text = (ROOT / "docs" / "security.md").read_text("utf-8")
    block = text.partition("## Behind a proxy")[2].partition("```toml\n")[2].partition("```")[0]
    settings = tomllib.loads(block)
    assert settings.keys() == {"http_addr", "admin_addr", "trusted_proxies"}
    limits = {"LIMIT_LOOPBACK": "true", "PUTS_PER_ADDRESS": "0.001", "PUTS_PER_ADDRESS_BURST": "1"}
    environment = {f"ASPEN_PKARR_{name}": value for name, value in limits.items()}
    environment["ASPEN_ADMIN_ADDR"] = f"{HOST}:{free_port()}"
    environment["ASPEN_TRUSTED_PROXIES"] = ",".join(settings["trusted_proxies"])
    with node(tmp_path_factory.mktemp("behind") / "node", **environment) as one:
        yield one


@pytest.mark.parametrize("name", PROXIES)
@pytest.mark.parametrize("as_root", [False, True])
def test_what_a_proxy_forwards_is_never_an_administrator_s(request, name, as_root):
    # Those that run as root and add no header need the manual's settings.
    looks_like_root = as_root and name in ("nginx", "haproxy")
    one = request.getfixturevalue("behind" if looks_like_root else "default")
    denied = f"/v1/packets/denied/{one.identity.z32}"
    with proxy(name, "root" if as_root else PROXIES[name][0], one.http_port) as port:
        wait_until(lambda: http_request(port, "GET", "/healthz").status == 200, "public routes are served")
        for path in ("/v1/zones", "/metrics", "/cluster-ticket", denied):
            method = "PUT" if path == denied else "GET"
            answer = http_request(port, method, path, b"x" * (method == "PUT"), {"Host": "localhost"})
            expected = (404, "not_found") if looks_like_root else (403, "no_operator")
            assert (answer.status, answer.json["error"]) == expected, (method, path)


class Https(http.client.HTTPSConnection):
    """A client at one of this machine's addresses, of a site of this name."""

    def __init__(self, port: int, address: str = HOST) -> None:
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname, self.tls.verify_mode = False, ssl.CERT_NONE
        super().__init__(NAME, port, timeout=30, context=self.tls, source_address=(address, 0))

    def connect(self) -> None:
        plain = socket.create_connection((HOST, self.port), self.timeout, self.source_address)
        self.sock = self.tls.wrap_socket(plain, server_hostname=NAME)


def ask(client: Https, method: str, path: str, body: bytes | None = None, **headers: str) -> Answer:
    with closing(client):
        client.request(method, path, body, {name.replace("_", "-"): text for name, text in headers.items()})
        response = client.getresponse()
        return Answer(response.status, {}, response.read())


def shakes_hands(port: int) -> bool:
    with suppress(ssl.SSLError):
        return ask(Https(port), "GET", "/healthz").status == 200
    return False


@pytest.mark.parametrize("name", ["nginx", "caddy"])
def test_the_configurations_of_the_manual(request, behind, name, tmp_path):
    _, nginx, caddy = blocks_for(request)["security.md"]
    if name == "caddy":
        site = CADDY + caddy.replace("8080", "NODE")
    else:
        certificate = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", f"/CN={NAME}"]
        files = ["-keyout", tmp_path / "privkey.pem", "-out", tmp_path / "fullchain.pem"]
        subprocess.run([*certificate, *files], check=True, capture_output=True)
        site = nginx.replace("8080", "NODE").replace("443", "PORT").replace("[::]:PORT", "[::1]:PORT")
        site = site.replace("/etc/letsencrypt/live/dns.example.com", str(tmp_path))
    mine, other = ("127.0.0.2", "127.0.0.3") if name == "nginx" else ("127.0.0.4", "127.0.0.5")
    packet = sign("behind a proxy")
    with proxy(name, PROXIES[name][0], behind.http_port, site) as port, closing(Https(port)) as watch:
        wait_until(partial(shakes_hands, port), "the proxy has made its certificate")
        watch.request("GET", f"/v1/packets/watch?key={packet.z32}")
        events = watch.getresponse()
        assert events.readline().startswith(b"retry: ")
        # Each client has a limit of its own.
        for address, each, status in ((mine, packet, 204), (mine, sign("b"), 429), (other, sign("c"), 204)):
            forged = {"Forwarded": f"for=192.0.2.{status % 200}"}
            assert ask(Https(port, address), "PUT", each.path, each.payload, **forged).status == status
        assert b"event: stored\n" in iter(events.readline, b"")
        assert ask(Https(port), "GET", packet.path).body == packet.payload
        query = dns.message.make_query(packet.name(), "TXT").to_wire()
        answer = ask(Https(port), "POST", "/dns-query", query, Content_Type="application/dns-message")
        assert "behind a proxy" in dns.message.from_wire(answer.body).to_text()
        assert ask(Https(port), "GET", "/v1/zones").status == 404
