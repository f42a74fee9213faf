"""Pebble, Let's Encrypt's own small ACME server, for tests (Debian: pebble)."""

import json
import os
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from ssl import create_default_context
from typing import NamedTuple

from tests.support.e2e.ports import free_port
from tests.support.programs import needs
from tests.support.tls.acme_cluster import make_bundle
from tests.support.waiting import wait_until

needs_pebble = needs("pebble")


class Pebble(NamedTuple):
    url: str  # The ACME directory URL.
    ca_file: Path  # The certificate to trust when connecting to Pebble.
    log_file: Path
    management_port: int

    @property
    def log(self) -> str:
        return self.log_file.read_text(errors="replace")

    def root_pem(self) -> str:
        """Return the root of the certificates that Pebble issues."""
        context = create_default_context(cafile=self.ca_file)
        with urllib.request.urlopen(
            f"https://127.0.0.1:{self.management_port}/roots/0", context=context, timeout=30
        ) as response:
            return response.read().decode()


@contextmanager
def running_pebble(folder: Path, http_port=1, dns_port=None, *, tls_port=1, accounts=()) -> Iterator[Pebble]:
    """Run Pebble, which validates challenges at `http_port` or `tls_port` and resolves at `dns_port`.

    If `accounts` maps key IDs to HMAC keys, external account binding is required.
    """
    port = free_port()
    management_port = free_port()
    bundle = make_bundle("localhost", "127.0.0.1")
    certificate_file = folder / "pebble.pem"
    key_file = folder / "pebble.key"
    certificate_file.write_bytes(bundle.chain_pem)
    key_file.write_bytes(bundle.key_pem)
    settings = {
        "listenAddress": f"127.0.0.1:{port}",
        "managementListenAddress": f"127.0.0.1:{management_port}",
    }
    settings |= {"certificate": str(certificate_file), "privateKey": str(key_file), "ocspResponderURL": ""}
    settings |= {"httpPort": http_port, "tlsPort": tls_port, "externalAccountMACKeys": dict(accounts)}
    settings["externalAccountBindingRequired"] = bool(accounts)
    config_file = folder / "pebble.json"
    log_file = folder / "pebble.log"
    config_file.write_text(json.dumps({"pebble": settings}))
    command = ["pebble", "-config", str(config_file)]
    if dns_port is not None:
        command += ["-dnsserver", f"127.0.0.1:{dns_port}"]
    environment = os.environ | {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "0"}
    with open(log_file, "wb") as log:
        process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
    pebble = Pebble(f"https://127.0.0.1:{port}/dir", certificate_file, log_file, management_port)
    context = create_default_context(cafile=certificate_file)

    def is_ready() -> bool:
        assert process.poll() is None, pebble.log
        with suppress(OSError), urllib.request.urlopen(pebble.url, context=context, timeout=2):
            return True
        return False

    try:
        wait_until(is_ready, "Pebble answers")
        yield pebble
    finally:
        process.terminate()
        process.wait(10)
