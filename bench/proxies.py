"""Runs nginx or HAProxy in front of a node, using the configurations in deploy/.

Only addresses, paths and the user are changed, so that they run on loopback from a temporary folder.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.nodes import HOST, end_with_parent, free_port
from bench.peers import await_listener
from bench.traffic import Certificate

DEPLOY: Final = Path(__file__).parents[1] / "deploy"
NODE_SETTINGS: Final = {"ASPEN_TRUSTED_PROXIES": HOST}


def relocated(shipped: Path, replacements: Mapping[str, str]) -> str:
    """Returns the file with each pattern replaced. Raises `RuntimeError` if a pattern is missing from it."""
    text = shipped.read_text("utf-8")
    for pattern, replacement in replacements.items():
        text, found = re.subn(pattern, replacement, text, flags=re.MULTILINE)
        if not found:
            raise RuntimeError(f"{shipped} has changed: nothing matches {pattern!r}")
    return text


def _nginx(folder: Path, port: int, node_port: int, certificate: Certificate) -> list[str]:
    buffers = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temp_paths = " ".join(f"{kind}_temp_path {folder / kind};" for kind in buffers)
    replacements = {
        r"^user .*": "daemon off;",
        r"^pid .*": f"pid {folder / 'nginx.pid'};",
        r"^error_log \S+": "error_log stderr",
        r"^http \{": f"http {{ {temp_paths}",
        r"listen 443": f"listen {HOST}:{port}",
        r"listen \[::\]:443.*": "",
        r"127\.0\.0\.1:8080": f"{HOST}:{node_port}",
        r"ssl_certificate .*": f"ssl_certificate {certificate.cert_file};",
        r"ssl_certificate_key .*": f"ssl_certificate_key {certificate.key_file};",
    }
    config = folder / "nginx.conf"
    config.write_text(relocated(DEPLOY / "nginx" / "nginx.conf", replacements), "utf-8")
    return ["nginx", "-c", str(config)]


def _haproxy(folder: Path, port: int, node_port: int, certificate: Certificate) -> list[str]:
    bundle = folder / "bundle.pem"
    bundle.touch(mode=0o600)
    bundle.write_bytes(certificate.cert_file.read_bytes() + certificate.key_file.read_bytes())
    replacements = {
        r"^ +(user|group|chroot) .*": "",
        r"^( +)bind \S+": rf"\1bind {HOST}:{port}",
        r" crt \S+": f" crt {bundle}",
        r"127\.0\.0\.1:8080": f"{HOST}:{node_port}",
    }
    config = folder / "haproxy.cfg"
    config.write_text(relocated(DEPLOY / "haproxy" / "haproxy.cfg", replacements), "utf-8")
    return ["haproxy", "-db", "-f", str(config)]


COMMANDS: Final[Mapping[str, Callable[[Path, int, int, Certificate], list[str]]]] = {
    "nginx": _nginx,
    "haproxy": _haproxy,
}
"""For each proxy, a function that writes its configuration and returns its command line."""


@contextmanager
def running(name: str, folder: Path, node_port: int, certificate: Certificate) -> Iterator[tuple[int, int]]:
    """Runs a proxy in front of a node's HTTP port, and yields the proxy's pid and HTTPS port."""
    port = free_port()
    command = COMMANDS[name](folder, port, node_port, certificate)
    log = folder / f"{name}.log"
    with open(log, "wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, preexec_fn=end_with_parent)
    try:
        await_listener(port, process)
        yield process.pid, port
    except RuntimeError as error:
        error.add_note(f"--- log of {name}\n{log.read_text('utf-8')[-2_000:]}")
        raise
    finally:
        process.terminate()
        process.wait(30)
