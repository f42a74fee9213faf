"""The benchmarks' load generator, against real nodes."""

import sys

import pytest

from bench.traffic import Certificate, Generator, Installation, aspen_program, https_cluster, https_port
from tests.support.programs import needs

pytestmark = [
    pytest.mark.nightly,
    needs("go"),
]


@pytest.fixture(scope="module")
def generator(tmp_path_factory):
    return Generator(tmp_path_factory.mktemp("generator"))


@pytest.fixture(scope="module")
def ports(tmp_path_factory):
    """The HTTPS ports of two nodes that don't replicate to each other."""
    folder = tmp_path_factory.mktemp("relays")
    certificate = Certificate.create(folder)
    installation = Installation(aspen_program(sys.prefix), workers=None)
    settings = {"ASPEN_IROH_ENABLE_MDNS": "false"}  # `init` fails if a node finds a cluster with its secret
    with (
        https_cluster(folder / "first", 1, installation, certificate, settings) as first,
        https_cluster(folder / "second", 1, installation, certificate, settings) as second,
    ):
        yield [https_port(node) for node in (*first, *second)]


def test_renewals_resume_their_sessions(generator, ports):
    with generator.prepared(ports[:1], 10, renew=True) as run:
        run.proceed()
        summary = run.summary()
    assert (summary.acknowledged, summary.resumed) == (10, 10)


def test_read_back_counts_missing_packets(generator, ports):
    with generator.prepared(ports, 10, mode="endpoints", duration="100ms", period="100ms") as run:
        run.proceed()
        assert run.summary().acknowledged == 10
        run.proceed()
        read_back = run.read()
    assert read_back["checked"] == 10
    assert sum(read_back["lost"]) == 10, "each packet is on only one of the two nodes"
