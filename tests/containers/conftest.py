"""Builds the image, puts each case under load, and prints the failed requests at the end of the run."""

import json
import os
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import REPOSITORY
from tests.support.containers.shell import Deployment, Shell, documented
from tests.support.shared_folders import built_once

# Only `make test-containers` sets this variable, so no other run touches a daemon or a cluster.
collect_ignore_glob = [] if "ASPEN_TEST_KUBE_CONTEXT" in os.environ else ["test_*.py"]

MAX_LOST_DATAGRAMS = 2
"""The client never retransmits a query, and one can get lost while a Service's endpoints change."""


@pytest.fixture(scope="module")
def shell(tmp_path_factory) -> Iterator[Shell]:
    shell = Shell(tmp_path_factory.mktemp("operator"))
    build = f"cd {shlex.quote(str(REPOSITORY))}\n{documented('docker build')}"
    built_once("docker-cache", lambda _: shell.run(build))  # The other worker waits, and reuses the layers.
    shell.run(build)
    yield shell
    shell.run(f"docker image rm {shell.name}")


@pytest.fixture
def under_load(record_property):
    """Return a context in which a client sends "queries" and "PUTs". Only those in `may_fail` may fail."""

    @contextmanager
    def under_load(deployment: Deployment, may_fail: tuple[str, ...] = ()) -> Iterator[None]:
        source = Path(__file__).with_name("client.py").read_text()
        command = [*deployment.client_python.split(), "-c", source, *deployment.client_arguments.split()]
        with subprocess.Popen(
            command, env=deployment.shell.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as client:
            assert client.stdout.readline() == b"started\n"
            try:
                yield
                deployment.assert_has_data()
            finally:
                results = json.loads(client.communicate(timeout=120)[0])
                counts = [f"{len(one['failures'])} of {one['sent']} {kind}" for kind, one in results.items()]
                record_property("failed_requests", ", ".join(counts))
        for kind, result in results.items():
            failures = result["failures"]
            assert len(failures) < result["sent"], result
            is_datagram_loss = kind == "queries" and all("Timeout" in error for error in failures)
            tolerated = MAX_LOST_DATAGRAMS if is_datagram_loss else 0
            assert kind in may_fail or len(failures) <= tolerated, "\n".join([kind, *failures])

    return under_load


def pytest_terminal_summary(terminalreporter) -> None:
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    lines = [
        f"{report.nodeid.rpartition('/')[2]:<62} {report.duration:4.0f} s  {value}"
        for report in sorted(reports, key=lambda report: report.nodeid)
        for name, value in getattr(report, "user_properties", ())
        if name == "failed_requests"
    ]
    if lines:
        terminalreporter.section("failed requests")
        terminalreporter.write_line("\n".join(lines))
