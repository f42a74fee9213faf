"""The time and the peak memory to sign a zone with NSEC or NSEC3, and to switch it to the other kind.

Each name has one A record, and both signers use one ECDSA P-256 key. Aspen runs as a single node, and its
time ends when the signed zone is durable and served. Knot's `kzonesign` reads and writes a zone file, with
one thread. The memory is the anonymous memory of all of the signer's processes, sampled while it works.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench import load
from bench.aliases import parse_numbers
from bench.dns_servers import ZONE, own_memory_mib, write_zone
from bench.nodes import NodeProcess, running
from bench.size_operations import address

SAMPLE_INTERVAL_S: Final = 0.02
TIMEOUT_S: Final = 1_800


class Cost(NamedTuple):
    seconds: float
    peak_mib: float


def measure(pid: int, wait_for_signer: Callable[[], object]) -> Cost:
    start_s = time.monotonic()
    peak_mib = 0.0
    with ThreadPoolExecutor(1) as pool:
        signing = pool.submit(wait_for_signer)
        while not signing.done():
            with suppress(FileNotFoundError, ProcessLookupError):  # The signer has just exited.
                peak_mib = max(peak_mib, own_memory_mib([pid]))
            wait([signing], SAMPLE_INTERVAL_S)
        signing.result()
    return Cost(time.monotonic() - start_s, peak_mib)


def post(node: NodeProcess, operation: str, body: object) -> None:
    answer = node.request("POST", f"/v1/zones/{ZONE}/{operation}", body, timeout_s=TIMEOUT_S)
    if answer.status not in (200, 201):
        raise RuntimeError(f"{operation} failed: {answer.status} {answer.body!r}")


def sign_with_aspen(zone_file: Path, denials: Sequence[str]) -> Iterator[Cost]:
    with running(zone_file.parent, 1) as cluster:
        node = cluster.leader()
        post(node, "import", zone_file.read_bytes())
        for denial in denials:
            yield measure(node.pid, partial(post, node, "dnssec", {"policy": {"denial": denial}}))
            if bool(node.dig(ZONE, "NSEC3PARAM").answer) != (denial == "nsec3"):
                raise RuntimeError(f"Aspen hasn't signed the zone with {denial}")


def sign_with_knot(zone_file: Path, denials: Sequence[str]) -> Iterator[Cost]:
    """Sign the file in place, so that a switch can reuse the signatures, as it does in Aspen."""
    config = zone_file.with_name("knot.conf")
    command = ["kzonesign", "--rollover", "-c", str(config), ZONE]  # That option lets it create the key.
    for denial in denials:
        config.write_text(knot_config(zone_file, denial))
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            yield measure(process.pid, partial(process.wait, TIMEOUT_S))
        if process.returncode or (b"NSEC3PARAM" in zone_file.read_bytes()) != (denial == "nsec3"):
            raise RuntimeError(f"Knot hasn't signed the zone with {denial}")


def knot_config(zone_file: Path, denial: str) -> str:
    return f"""
database:
    storage: "{zone_file.parent}"
policy:
  - id: like-aspen
    algorithm: ecdsap256sha256
    single-type-signing: on
    nsec3: {"on" if denial == "nsec3" else "off"}
    nsec3-iterations: 0
    nsec3-salt-length: 0
zone:
  - domain: {ZONE}
    file: "{zone_file}"
    dnssec-signing: on
    dnssec-policy: like-aspen
"""


def compare(zone_file: Path, records: int, first: str, second: str) -> None:
    """Sign a new zone with the first kind of chain, switch it to the second, and print the results."""
    write_zone(zone_file, ZONE, (f"h{number} 300 IN A {address(number)}\n" for number in range(records)))
    aspen_costs = list(sign_with_aspen(zone_file, (first, second)))
    knot_costs = list(sign_with_knot(zone_file, (first, second)))
    for step, ours, theirs in zip((f"with_{first}", f"to_{second}"), aspen_costs, knot_costs, strict=True):
        load.report(f"signing_{records}_{step}_s", ours.seconds, theirs.seconds, "knot")
        load.report(f"signing_{records}_{step}_mib", round(ours.peak_mib), round(theirs.peak_mib), "knot")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.signing", description=__doc__)
    parser.add_argument("--records", type=parse_numbers, default="50000,500000", metavar="COUNT,…")
    options = parser.parse_args()
    if shutil.which("kzonesign") is None:
        print("# skipped: kzonesign is not installed")
        return 0
    for records in options.records:
        for first, second in (("nsec3", "nsec"), ("nsec", "nsec3")):
            with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
                compare(Path(folder) / "bench.zone", records, first, second)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
