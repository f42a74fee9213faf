"""Runs real reverse proxies, and sends HTTPS requests to them."""

import http.client
import shutil
import socket
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from tests.support.e2e.clients import HOST, Answer
from tests.support.e2e.ports import free_port
from tests.support.peers.daemon import Daemon
from tests.support.peers.nginx import NginxPeer
from tests.support.programs import require
from tests.support.waiting import wait_until

NAME = "dns.example.com"
NGINX = """
daemon off; user USER; pid FOLDER/pid; error_log stderr notice;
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
    "nginx": ("www-data", NGINX, NGINX_SITE, []),
    "caddy": ("caddy", "", CADDY_SITE, ["run", "--adapter", "caddyfile", "--config", "FOLDER/site.yml"]),
    "haproxy": ("haproxy", HAPROXY, "", ["-db", "-f", "FOLDER/main"]),
    "traefik": ("nobody", "", TRAEFIK_SITE, TRAEFIK),
}
"""Maps each proxy to its packaged user, main config, default site config and arguments."""


@contextmanager
def proxy(
    name: str, user: str, node_port: int, site: str = "", main: str = "", port: int = 0, ready_text: str = ""
) -> Iterator[int]:
    """Run a proxy as `user` and yield its port. `site` and `main` replace the default files.

    The proxy is ready once it listens and has logged `ready_text`.
    """
    require(name)
    _, default_main, default_site, arguments = PROXIES[name]
    port = port or free_port()
    with tempfile.TemporaryDirectory() as folder:
        shutil.chown(folder, user)

        def fill_placeholders(text: str) -> str:
            for word, value in {"FOLDER": folder, "USER": user, "PORT": port, "NODE": node_port}.items():
                text = text.replace(word, str(value))
            return text

        configuration = fill_placeholders(main or default_main)
        Path(folder, "site.yml").write_text(fill_placeholders(site or default_site))
        if name == "nginx":  # It drops its root privileges itself.
            server = NginxPeer(Path(folder), port=port)
            server.config_path.write_text(configuration)
            server.start_verbatim()
        else:
            Path(folder, "main").write_text(configuration)
            server = Daemon([name, *map(fill_placeholders, arguments)], Path(folder))
            server.user = user
            server.environment = {"HOME": folder, "XDG_DATA_HOME": folder, "XDG_CONFIG_HOME": folder}
            server.start()
        try:
            wait_until(lambda: is_open(port) or not server.alive, f"{name} listens")
            server.wait_for_log(ready_text)
            yield port
        finally:
            server.stop()
            print(server.log())  # for the report of a failed test, since the folder is deleted


def is_open(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


class Https(http.client.HTTPSConnection):
    """An HTTPS client for `name` that connects from the given loopback address."""

    def __init__(self, port: int, address: str = HOST, name: str = NAME) -> None:
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname = False
        self.tls.verify_mode = ssl.CERT_NONE
        super().__init__(name, port, timeout=30, context=self.tls, source_address=(address, 0))

    def connect(self) -> None:
        plain = socket.create_connection((HOST, self.port), self.timeout, self.source_address)
        self.sock = self.tls.wrap_socket(plain, server_hostname=self.host)


def send_request(client: Https, method: str, path: str, body: bytes | None = None, **headers: str) -> Answer:
    with closing(client):
        client.request(method, path, body, {name.replace("_", "-"): text for name, text in headers.items()})
        response = client.getresponse()
        return Answer(response.status, {}, response.read())


def serves_https(port: int) -> bool:
    with suppress(ssl.SSLError):
        return send_request(Https(port), "GET", "/healthz").status == 200
    return False


def write_certificate(folder: Path) -> None:
    """Write a self-signed certificate to the files that nginx and HAProxy expect."""
    key = folder / "privkey.pem"
    chain = folder / "fullchain.pem"
    command = ["openssl", "req", "-x509", "-nodes", "-subj", f"/CN={NAME}", "-keyout", key, "-out", chain]
    command += ["-addext", f"subjectAltName=DNS:{NAME},IP:{HOST}"]
    subprocess.run([*command, "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"], check=True)
    (folder / f"{NAME}.pem").write_text(chain.read_text() + key.read_text())
