"""A store that iroh-dns-server 1.4.1 wrote, for the tests that run without that server.

To record it again, put the server on the PATH and run `python -m tests.support.iroh.old_store`.
"""

import lzma
import os
import signal
import tempfile
from pathlib import Path

from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import build_message
from bench import peers
from tests.support.e2e.clients import http_request
from tests.support.waiting import wait_until

FILE_NAME = "signed-packets-1.db"
RECORDING = Path(__file__).with_name(f"{FILE_NAME}.xz")
FORMAT_2 = Path(__file__).with_name("format-2.db.xz")
"""The recorded rows of `CURRENT`, inserted into a new database by redb 2.6.3."""
YEAR_US = 31_557_600 * 10**6
ZONE_STORE = """
[zone_store]
max_batch_size = 16
max_batch_time = "50ms"
eviction = "40years"
eviction_interval = "1s"
"""


def packet(number: int, year: int, *texts: str) -> SignedPacket:
    identity = Identity.from_seed(number.to_bytes(32, "big"))
    message = build_message(identity.endpoint_id, [f"_iroh TXT {text}" for text in texts])
    return SignedPacket.sign(identity, message, (year - 1970) * YEAR_US)


REPLACED = [packet(number, 2023, "addr=192.0.2.255:1") for number in range(20)]
CURRENT = [packet(number, 2024, f"addr=192.0.2.{number}:7842") for number in range(69)]
CURRENT.append(packet(69, 2024, *(letter * 200 for letter in "abcd")))
EMPTY = packet(100, 2024)
POSTDATED = packet(101, 2200, "addr=192.0.2.101:7842")
EVICTED = packet(102, 1971, "addr=192.0.2.102:7842")


def recorded() -> bytes:
    return lzma.decompress(RECORDING.read_bytes())


def record(folder: Path) -> None:
    with peers.iroh_dns_server(folder, "dns.example", more_config=ZONE_STORE) as server:
        for each in (*REPLACED, *CURRENT, EMPTY, POSTDATED, EVICTED):
            assert http_request(server.http_port, "PUT", f"/pkarr/{each.z32}", each.payload).status == 204
        evicted_path = f"/pkarr/{EVICTED.z32}"
        wait_until(lambda: http_request(server.http_port, "GET", evicted_path).status == 404, "the eviction")
        os.kill(server.pid, signal.SIGINT)
        os.waitpid(server.pid, 0)
    RECORDING.write_bytes(lzma.compress((folder / "iroh" / FILE_NAME).read_bytes()))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        record(Path(name))
