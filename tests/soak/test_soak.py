"""A short soak run, and tests that its checks detect violations."""

import json
import random
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import running
from tests.support.faults.checker import packets_everywhere
from tests.support.faults.workload import PublishedKey
from tests.support.soak.growth import GROWTH, JUDGED, Samples, growth_per_hour, growth_verdicts
from tests.support.soak.queries import question, wrong


@pytest.mark.nightly
def test_a_short_soak_loses_nothing(tmp_path):
    """Inject each type of fault once, use every transport, and print the table."""
    load = "--seconds 1 --puts 200 --queries 50 --kv 12 --keys 100 --log-keep 1"
    command = [sys.executable, Path(__file__).with_name("run.py"), "--keep", tmp_path, *load.split()]
    command += ["--json", tmp_path / "json"]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=400)
    assert (done.returncode, done.stdout.endswith("verdict: ok\n")) == (0, True), done.stdout
    figures = json.loads((tmp_path / "json").read_text())
    assert figures["well"]
    acts = [act["what"].partition(":")[0] for act in figures["upheaval"]]
    assert len(acts) == len(set(acts)) == 8
    assert figures["snapshots"] > 0
    kinds = {"PUT", "KV read", "KV write", *(f"DNS {t}" for t in ("UDP", "TCP", "TLS", "HTTPS", "QUIC"))}
    assert {kind for kind, row in figures["operations"].items() if row["done"]} == kinds
    assert figures["watched"]["changes of packets"] >= figures["operations"]["PUT"]["done"]


def test_lost_packet_is_detected(tmp_path):
    stored = sign("n=1")
    lost = sign("n=2")
    with running(tmp_path, 1, workers=0) as cluster:
        assert cluster.nodes[0].put(stored).status == 204
        packets = {stored.z32: PublishedKey(acknowledged=stored)}
        assert packets_everywhere(cluster, packets) is None
        packets[lost.z32] = PublishedKey(acknowledged=lost)
        assert lost.z32 in (packets_everywhere(cluster, packets) or "")


def series(per_hour):
    """Return 50 minutes of samples that start at 80 MiB and grow at the given rate, with noise and spikes."""
    rng = random.Random(1)
    noise = [rng.gauss(0, 0.005) + (0.5 if rng.random() < 0.1 else 0) for _ in range(300)]
    return [(10.0 * n, 80_000 * (1 + per_hour * n / 360 + noise[n])) for n in range(300)]


@pytest.mark.parametrize("leak", [-0.05, 0.0, 0.03, 0.08])
def test_leak_is_detected_despite_noise_given_enough_samples(leak):
    assert growth_per_hour(series(leak)) == pytest.approx(leak, abs=0.01)
    assert growth_per_hour(series(leak)[:50]) is None
    for what, name in JUDGED.items():
        samples = Samples()
        samples.series["node 1"] = dict.fromkeys(JUDGED, series(0)) | {what: series(leak)}
        failed = [name for name, problem in growth_verdicts(samples.figures(0)).items() if problem]
        assert failed == ([name] if leak > GROWTH else [])


def test_answers_are_checked_against_acknowledged_writes():
    query = question("_iroh.key.aspen.local.", 7)

    def answer(number, rcode=0):
        text = b"" if number is None else b"number=%09d" % number
        return struct.pack("!HHHHHH", 7, 0x8400 | rcode, 1, 1, 0, 0) + query[12:] + text

    assert wrong(answer(5), query, 5, 6, False) is None
    assert wrong(answer(4), query, 5, 6, False)  # older than what this node acknowledged
    assert wrong(answer(7), query, 5, 6, False)  # never published
    assert wrong(answer(None, rcode=3), query, 0, 6, False) is None
    assert wrong(answer(None, rcode=3), query, 5, 6, False)
    assert wrong(answer(None, rcode=3), query, 5, 6, True) is None
    assert wrong(answer(5), query, 5, 6, True)
    assert wrong(answer(5, rcode=2), query, 5, 6, False)
    assert wrong(b"\0\0" + answer(5)[2:], query, 5, 6, False)
