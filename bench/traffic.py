"""Simulates iroh endpoints with the load generator in bench/publisher, and runs nodes that serve HTTPS.

An iroh 1.x endpoint publishes every five minutes with reqwest and rustls. It offers no ALPN protocol, so it
speaks HTTP/1.1. Its key share is X25519, and it offers the session ticket of its previous connection. It
leaves the connection idle for 90 seconds. The generator does the same, from one loopback address for each
endpoint. It is written in Go, because a Python client would need more CPU time than the servers it measures.
"""

from __future__ import annotations

import argparse
import json
import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from bench.nodes import HOST, Cluster, NodeProcess, end_with_parent, free_port, started

ASPEN: Final = "aspen"
UTLS: Final = "utls"
BASELINE: Final = "baseline"
IROH: Final = "iroh-dns-server"
LINE_STARTS: Final = {ASPEN: "bench: ", UTLS: "bench: utls_", BASELINE: "# baseline: "}

SERVER_NAME: Final = "localhost"
HTTPS: Final = "ASPEN_DNS_SERVER_HTTPS_CONFIG_"
"""The prefix of the settings in `[dns_server.https_config]`."""


@dataclass(frozen=True)
class Summary:
    """The generator's statistics so far. Latencies include connection setup and exclude failed PUTs."""

    seconds: float
    acknowledged: int
    resumed: int
    """Acknowledged PUTs whose connection resumed a TLS session."""
    failures: dict[str, int]
    """Failed PUTs by cause."""
    p50_ms: float
    p99_ms: float
    max_ms: float
    connections: list[int]
    """Open connections to each port."""
    peak_connections: list[int]
    final: bool

    @property
    def rps(self) -> float:
        return self.acknowledged / self.seconds

    @property
    def failed(self) -> int:
        return sum(self.failures.values())


def describe(failures: Mapping[str, int]) -> str:
    """Lists failures by cause, such as `12 timeout, 3 status 503`."""
    return ", ".join(f"{count:,} {cause}" for cause, count in sorted(failures.items())) or "none"


class Run:
    """A generator process that has prepared its work."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def proceed(self) -> None:
        """Starts the next phase."""
        assert self.process.stdin is not None
        print(file=self.process.stdin, flush=True)

    def read(self) -> dict[str, Any]:
        """Waits for the next report. Raises `RuntimeError` if the generator ends instead."""
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        if not line:
            raise RuntimeError(f"the load generator ended with exit code {self.process.wait()}")
        report: dict[str, Any] = json.loads(line)
        return report

    def summary(self) -> Summary:
        return Summary(**self.read())


def build_generator(name: str, folder: Path) -> Path:
    """Compiles one of the load generators, `publisher` or `replay`, and returns the program."""
    if shutil.which("go") is None:
        raise SystemExit("# the load generator needs Go 1.27 or newer")
    source = Path(__file__).with_name(name)
    subprocess.run(["go", "build", "-buildvcs=false", "-o", folder / name, "."], cwd=source, check=True)
    return folder / name


@contextmanager
def prepared_run(command: Sequence[str]) -> Iterator[Run]:
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, preexec_fn=end_with_parent
    ) as process:
        try:
            run = Run(process)
            run.read()
            yield run
        finally:
            process.kill()


class Generator:
    """The compiled load generator. Each run gets endpoints that no earlier run has used."""

    def __init__(self, folder: Path) -> None:
        self._program = build_generator("publisher", folder)
        self._endpoints_used = 0

    def prepared(self, ports: Sequence[int], count: int, **flags: object) -> AbstractContextManager[Run]:
        """Prepares a run of `count` endpoints. The flags are those of bench/publisher/main.go."""
        flags |= {"ports": ",".join(map(str, ports)), "first": self._endpoints_used, "count": count}
        self._endpoints_used += count
        return prepared_run([str(self._program), *(f"-{name}={value}" for name, value in flags.items())])


@dataclass(frozen=True)
class Certificate:
    """The PEM files of a self-signed P-256 certificate, which all servers of a benchmark share."""

    cert_file: Path
    key_file: Path

    @classmethod
    def create(cls, folder: Path) -> Certificate:
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, SERVER_NAME)])
        now = datetime.now(UTC)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + timedelta(days=90))
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)]), critical=False)
            .sign(key, hashes.SHA256())
        )
        files = cls(folder / "fullchain.pem", folder / "privkey.pem")
        pem = serialization.Encoding.PEM
        files.cert_file.write_bytes(certificate.public_bytes(pem))
        files.key_file.touch(mode=0o600)
        files.key_file.write_bytes(
            key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        )
        return files


@dataclass(frozen=True)
class Installation:
    """An `aspen` command, and the front end that it is measured with."""

    program: Path
    workers: int | None
    """The number of front-end workers, or None to leave it unset, as a version without them requires."""
    utls: bool = False

    @classmethod
    def of(cls, program: Path, workers: int) -> Installation:
        list_settings = "from aspen.config import setting_types; print(*setting_types())"
        if "http_workers" not in _evaluate(program, list_settings).split():
            print(f"# {program} has no front-end workers")
            return cls(program, None)
        return cls(program, workers)

    @property
    def tree(self) -> Path:
        """The directory with the installed package, from which a node's feature level is read."""
        return Path(_evaluate(self.program, "import aspen; print(aspen.__file__)").strip()).parents[1]

    @property
    def settings(self) -> dict[str, str]:
        settings = {} if self.workers is None else {"ASPEN_HTTP_WORKERS": str(self.workers)}
        if self.utls:
            settings[f"{HTTPS}TLS_LIBRARY"] = "utls"
        return settings

    def wait_for_workers(self, cluster: Cluster) -> None:
        if self.workers:
            sample = f"\naspen_http_workers {float(self.workers)}\n".encode()
            cluster.wait_each(lambda node: sample in node.probe("/metrics").body, "has all its workers")


def _evaluate(program: Path, code: str) -> str:
    """Runs code with the Python of an `aspen` command, ignoring `PYTHONPATH`, and returns its output."""
    return subprocess.check_output([program.resolve().with_name("python"), "-I", "-c", code], text=True)


class InstalledNode(NodeProcess):
    """A node that is run by the `aspen` command of a given installation."""

    program: Path

    def command(self) -> list[str]:
        arguments = super().command()
        return [str(self.program), *arguments[arguments.index("node") :]]

    def environment(self) -> dict[str, str]:
        # Without this, the node's workers would import Aspen from the working directory.
        return super().environment() | {"PYTHONSAFEPATH": "1"}


def https_port(node: NodeProcess) -> int:
    return int(node.settings[f"{HTTPS}PORT"])


@contextmanager
def https_cluster(
    folder: Path,
    size: int,
    installation: Installation,
    certificate: Certificate,
    settings: Mapping[str, str] | None = None,
) -> Iterator[Cluster]:
    """Runs nodes with the default timing profile that serve both HTTP and HTTPS."""
    # Several of these clusters run at once, and a node refuses to found a second one with the same secret.
    cluster = Cluster(folder, size, own_sessions=False, settings=settings, cookie=secrets.token_hex())
    for node in cluster:
        node.__class__ = InstalledNode
        assert isinstance(node, InstalledNode)
        node.program = installation.program
        node.tree = installation.tree
        node.settings |= installation.settings
        node.settings |= {
            f"{HTTPS}HOST": HOST,
            f"{HTTPS}PORT": str(free_port()),
            f"{HTTPS}DOT_PORT": str(free_port()),
            f"{HTTPS}DOQ_PORT": str(free_port()),
            f"{HTTPS}DOMAINS": SERVER_NAME,
            f"{HTTPS}CERT_FILE": str(certificate.cert_file),
            f"{HTTPS}KEY_FILE": str(certificate.key_file),
        }
    with started(cluster):
        installation.wait_for_workers(cluster)
        yield cluster


def current_term(cluster: Cluster) -> int:
    """Returns the Raft term once the nodes agree on a leader. Each election raises it by one."""
    term: int = cluster.leader().status_field("term")
    return term


def aspen_program(text: str) -> Path:
    """Parses an option that names a virtual environment with Aspen, or the `aspen` command in it."""
    path = Path(text).absolute()
    program = path / "bin" / "aspen" if path.is_dir() else path
    if not program.is_file():
        raise argparse.ArgumentTypeError(f"{program} doesn't exist")
    return program


def add_aspen_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--aspen",
        type=aspen_program,
        default=sys.prefix,
        metavar="VENV",
        help="the installation to measure (default: the one that runs this benchmark)",
    )


def add_installation_options(parser: argparse.ArgumentParser) -> None:
    add_aspen_option(parser)
    parser.add_argument(
        "--workers",
        type=int,
        default=len(os.sched_getaffinity(0)),
        help="front-end workers of each node (default: one per core)",
    )


def add_comparison_options(parser: argparse.ArgumentParser) -> None:
    add_installation_options(parser)
    parser.add_argument("--utls", action="store_true", help="also measure with utls, which must be installed")
    add_baseline_option(parser)


def add_baseline_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--baseline", type=aspen_program, metavar="VENV", help="also measure this installation"
    )


def compared_installations(options: argparse.Namespace) -> dict[str, Installation]:
    installations = {ASPEN: Installation.of(options.aspen, options.workers)}
    if options.utls:
        installations[UTLS] = replace(installations[ASPEN], utls=True)
    if options.baseline is not None:
        installations[BASELINE] = Installation.of(options.baseline, options.workers)
    return installations
