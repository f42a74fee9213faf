"""Runs etcd and iroh-dns-server on loopback, with their data in a temporary directory."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.nodes import HOST, end_with_parent, free_port
from bench.traffic import SERVER_NAME, Certificate

START_S = 20


@dataclass
class EtcdMember:
    name: str
    client_port: int
    peer_port: int
    tls_port: int
    """The port for clients with TLS, if the cluster has a certificate."""
    pid: int = 0
    cluster_pids: tuple[int, ...] = ()
    """The processes of all members."""

    @property
    def client_url(self) -> str:
        return f"http://{HOST}:{self.client_port}"

    @property
    def peer_url(self) -> str:
        return f"http://{HOST}:{self.peer_port}"

    def request(self, path: str, document: dict[str, Any]) -> dict[str, Any]:
        """Administer etcd with JSON. Requests that are measured use `bench.grpc`, as its clients do."""
        connection = http.client.HTTPConnection(HOST, self.client_port, timeout=5)
        try:
            connection.request("POST", path, body=json.dumps(document))
            response: dict[str, Any] = json.loads(connection.getresponse().read())
            return response
        finally:
            connection.close()

    def is_leader(self) -> bool:
        try:
            status = self.request("/v3/maintenance/status", {})
        except OSError, ValueError, http.client.HTTPException:
            return False
        return "leader" in status and status["leader"] == status["header"]["member_id"]

    def has_leader(self) -> bool:
        """Return True if the member knows the leader, which shows that it has rejoined the cluster."""
        try:
            return self.request("/v3/maintenance/status", {}).get("leader", "0") != "0"
        except OSError, ValueError, http.client.HTTPException:
            return False


@dataclass
class IrohDnsServer:
    pid: int
    http_port: int
    dns_port: int
    https_port: int | None

    @property
    def addr(self) -> str:
        return f"http://{HOST}:{self.http_port}"


def iroh_available() -> bool:
    return shutil.which("iroh-dns-server") is not None


@contextmanager
def iroh_dns_server(
    folder: Path, origin: str, certificate: Certificate | None = None, more_config: str = ""
) -> Iterator[IrohDnsServer]:
    """Run iroh-dns-server with its defaults, but without rate limits, metrics or the BitTorrent DHT.

    If a certificate is given, the server also listens for HTTPS.
    """
    http_port = free_port()
    dns_port = free_port()
    https_port = None
    https = ""
    if certificate is not None:
        https_port = free_port()
        https = _iroh_https_section(folder / "iroh", https_port, certificate)
    config = folder / "iroh.toml"
    config.write_text(
        f"""
pkarr_put_rate_limit = "disabled"
http = {{ port = {http_port}, bind_addr = "{HOST}" }}
metrics = {{ disabled = true }}
mainline = {{ enabled = false }}

[dns]
port = {dns_port}
bind_addr = "{HOST}"
origins = ["{origin}.", "."]
default_soa = "ns1.{origin} hostmaster.{origin} 0 10800 3600 604800 3600"
default_ttl = 900
{https}
{more_config}
"""
    )
    environment = os.environ | {"IROH_DNS_DATA_DIR": str(folder / "iroh"), "RUST_LOG": "error"}
    with open(folder / "iroh.log", "wb") as log_file:
        process = subprocess.Popen(
            ["iroh-dns-server", "--config", str(config)],
            env=environment,
            stdout=log_file,
            stderr=log_file,
            preexec_fn=end_with_parent,
        )
    try:
        await_listener(https_port or http_port, process)
        yield IrohDnsServer(process.pid, http_port, dns_port, https_port)
    finally:
        process.terminate()
        process.wait(10)


def _iroh_https_section(data_dir: Path, port: int, certificate: Certificate) -> str:
    """Copies the certificate to where iroh-dns-server expects it, and returns the configuration."""
    cache = data_dir / "cert_cache"
    cache.mkdir(parents=True)
    shutil.copy(certificate.cert_file, cache / f"{SERVER_NAME}.crt")
    shutil.copy(certificate.key_file, cache / f"{SERVER_NAME}.key")
    return f"""
[https]
port = {port}
bind_addr = "{HOST}"
domains = ["{SERVER_NAME}"]
cert_mode = "manual"
"""


def await_listener(port: int, process: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline and process.poll() is None:
        with socket.socket() as probe:
            if probe.connect_ex((HOST, port)) == 0:
                return
        time.sleep(0.05)
    raise RuntimeError(f"{process.args} did not start listening")


def etcd_available() -> bool:
    return shutil.which("etcd") is not None


class EtcdCluster:
    """A running etcd cluster, whose members can be stopped and started again."""

    def __init__(self, folder: Path, size: int, *flags: str, certificate: Certificate | None = None) -> None:
        self.members = [EtcdMember(f"m{i}", free_port(), free_port(), free_port()) for i in range(size)]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        """The latest process of each member, by name."""
        self._folder = folder
        self._flags = flags
        self._certificate = certificate
        for member in self.members:
            self.start(member)

    def start(self, member: EtcdMember) -> None:
        size = len(self.members)
        initial = ",".join(f"{each.name}={each.peer_url}" for each in self.members)
        command = [*etcd_command(self._folder, size, member, initial, self._certificate), *self._flags]
        with open(self._folder / f"etcd-{size}-{member.name}.log", "ab") as log_file:
            process = subprocess.Popen(command, stdout=log_file, stderr=log_file, preexec_fn=end_with_parent)
        self.processes[member.name] = process
        member.pid = process.pid

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()


@contextmanager
def etcd(folder: Path, size: int, certificate: Certificate) -> Iterator[EtcdMember]:
    """Run an etcd cluster with default settings, and yield its leader."""
    with closing(EtcdCluster(folder, size, certificate=certificate)) as cluster:
        leader = await_leader(cluster.members)
        leader.cluster_pids = tuple(member.pid for member in cluster.members)
        yield leader


def etcd_command(
    folder: Path, size: int, member: EtcdMember, initial: str, certificate: Certificate | None
) -> list[str]:
    client_urls = member.client_url
    tls = []
    if certificate is not None:
        client_urls += f",https://{HOST}:{member.tls_port}"
        tls = [f"--cert-file={certificate.cert_file}", f"--key-file={certificate.key_file}"]
    return [
        "etcd",
        f"--name={member.name}",
        f"--data-dir={folder / f'etcd-{size}-{member.name}'}",
        f"--listen-client-urls={client_urls}",
        f"--advertise-client-urls={member.client_url}",
        f"--listen-peer-urls={member.peer_url}",
        f"--initial-advertise-peer-urls={member.peer_url}",
        f"--initial-cluster={initial}",
        "--initial-cluster-state=new",
        "--logger=zap",
        "--log-level=error",
        *tls,
    ]


def await_leader(members: list[EtcdMember]) -> EtcdMember:
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        for member in members:
            if member.is_leader():
                return member
        time.sleep(0.05)
    raise RuntimeError("etcd has no leader")
