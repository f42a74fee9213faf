"""`aspen migrate iroh-dns-server`, with a store that the real server wrote."""

import errno
import json
import lzma
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path
from random import Random
from unittest.mock import Mock

import dns.message
import dns.rdata
import dns.rrset
import pytest
from structlog.testing import capture_logs

from aspen.config.sections import PkarrConfig
from aspen.config.sources import NODE_DEFAULTS, load_config
from aspen.errors import InputError
from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket
from aspen.tools.migrate.core.redb import read_table
from tests.support import SUPPORT
from tests.support.cli.runner import Exit, aspen
from tests.support.e2e.clients import http_request
from tests.support.iroh.old_store import (
    CURRENT,
    EMPTY,
    EVICTED,
    FILE_NAME,
    FORMAT_2,
    POSTDATED,
    packet,
    recorded,
)
from tests.support.real_node import COOKIE, node_in_thread, url_of
from tests.support.tiers import scaled, seeded
from tests.support.tls.acme_cluster import make_bundle

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

CONFIG = (SUPPORT / "iroh/config.toml").read_text()
STORE = recorded()
ORIGINS = {"origins": ["dns.example", "."]}
PAGE_BYTES = 4_096


class OldServer:
    def __init__(self, folder):
        self.config = folder / "config.toml"
        self.config.write_text(f'data_dir = "{folder}"\n{CONFIG}')
        self.store = folder / FILE_NAME
        self.store.write_bytes(STORE)

    def edit(self, old, new):
        text = self.config.read_text()
        assert old in text
        self.config.write_text(text.replace(old, new))

    def migrate(self, node, *options, **expected):
        return aspen("migrate", "iroh-dns-server", self.config, "--addr", url_of(node), *options, **expected)

    def report(self, node, *options, code=Exit.FAILED):
        return json.loads(self.migrate(node, "--json", *options, code=code).stdout)

    def translate(self, *options, **expected):
        return aspen("migrate", "iroh-dns-server", self.config, "--config-only", *options, **expected)

    def node_config(self, *options, says=""):
        file = self.config.with_name("aspen.toml")
        file.write_text(self.translate(*options, says=says).stdout)
        environment = {"ASPEN_CLUSTER_SECRET": COOKIE}
        return load_config(config_file=file, environment=environment, flags={}, defaults=NODE_DEFAULTS).config


@pytest.fixture(autouse=True)
def silent_nodes():
    """The nodes run in this process, so their logs would end up in the command's output."""
    with capture_logs():
        yield


@pytest.fixture
def old(tmp_path):
    return OldServer(tmp_path)


@pytest.fixture
def node(tmp_path):
    with node_in_thread(tmp_path / "node", dns=ORIGINS) as running:
        yield running.node


@pytest.fixture(scope="module")
def empty_node(tmp_path_factory):
    """A node that no test changes."""
    with node_in_thread(tmp_path_factory.mktemp("node"), dns=ORIGINS) as running:
        yield running.node
        assert served(running.node, CURRENT[0]) is None
        assert "dns.example" not in aspen("zone", "list", "--addr", url_of(running.node)).stdout


def served(node, wanted):
    answer = http_request(node.http.address[1], "GET", f"/pkarr/{wanted.z32}")
    return None if answer.status == 404 else answer.body


def failures(report):
    return {failure["key"]: failure["error"] for failure in report["packets"]["failures"]}


# --- packets and zones ----------------------------------------------------------------------------


def test_current_packets_and_the_origin_are_moved(old, node):
    printed = old.migrate(node, code=Exit.FAILED, says="[72/72] copying packets").stdout
    assert "Packets: 72 in the store, 70 copied, 1 unpublished, 1 failed.\nRead back 70 of 70" in printed
    assert f"{POSTDATED.z32}: " in printed
    assert [served(node, each) for each in CURRENT] == [each.payload for each in CURRENT]
    assert [served(node, each) for each in (EMPTY, POSTDATED, EVICTED)] == [None] * 3
    assert old.store.read_bytes() == STORE
    exported = " ".join(aspen("zone", "export", "dns.example", "--addr", url_of(node)).stdout.split())
    assert "SOA ns1.dns.example. admin.dns.example. " in exported
    assert exported.count("3600 IN A 203.0.113.10") == exported.count("3600 IN AAAA 2001:db8::10") == 2

    again = old.report(node)
    assert again["zones"] == [{"name": "dns.example.", "result": "unchanged", "problems": [], "findings": []}]
    assert [again["packets"][count] for count in ("copied", "unchanged", "verified")] == [0, 70, 70]
    assert failures(again) == {POSTDATED.z32: "timestamp"}


def test_newer_packets_and_existing_zones_stay(old, node):
    newer, unpublished, older = packet(0, 2025, "new"), packet(1, 2025), packet(2, 2020, "old")
    for each in (newer, unpublished, older):
        assert http_request(node.http.address[1], "PUT", f"/pkarr/{each.z32}", each.payload).status == 204
    aspen("zone", "create", "dns.example", "--ns", "ns.example.net.", "--addr", url_of(node))
    report = old.report(node)
    assert report["packets"]["superseded"] == 2
    assert [served(node, each) for each in CURRENT[:3]] == [newer.payload, None, CURRENT[2].payload]
    assert "the existing zone lacks dns.example. 3600 IN A 203.0.113.10" in report["zones"][0]["problems"]
    assert "different_answers" in [finding["consequence"] for finding in report["findings"]]


def test_rate_limit_only_slows_the_copy(old, tmp_path):
    pkarr = PkarrConfig(
        limit_loopback=True, puts_per_address=40, puts_per_address_burst=40, future_secs=2**33
    )
    with node_in_thread(tmp_path / "node", dns=ORIGINS, pkarr=pkarr) as running:
        assert old.report(running.node, code=0)["packets"]["verified"] == 71


def test_rejected_packets_are_reported(old, tmp_path):
    pkarr = PkarrConfig(max_packets=5, denied_keys=[CURRENT[3].z32])
    with node_in_thread(tmp_path / "node", dns=ORIGINS, pkarr=pkarr) as running:
        assert "pkarr.max_packets is 5" in old.migrate(running.node, "--dry-run", code=Exit.FAILED).stdout
        failed = failures(old.report(running.node))
    assert failed[CURRENT[3].z32] == "denied"
    assert "full" in failed.values()


def test_dry_run_counts_the_packets(old, empty_node):
    output = old.migrate(empty_node, "--dry-run", code=Exit.FAILED).stdout
    assert output.startswith("Not moved:\n  the cluster will reject 1 of the 72 packets")
    assert "71 to copy, 1 unpublished.\nDry run" in output
    assert output.count("created") == output.count("would be created") == 1
    old.edit("40years", "7days")
    assert "1 to copy, 71 expired." in old.migrate(empty_node, "--dry-run", code=Exit.FAILED).stdout


def test_origin_that_the_node_lacks_is_a_failure(old, empty_node):
    old.edit('"."]', '"Other.example."]')
    assert old.report(empty_node, "--dry-run")["unserved_origins"] == ["other.example."]


def test_invalid_soa_fails_the_zone(old, empty_node):
    old.edit("7200", "soon")
    assert old.report(empty_node, "--dry-run")["zones"][0]["result"] == "failed"


# --- damaged stores -------------------------------------------------------------------------------


def test_damaged_packet_is_named(old, empty_node):
    old.store.write_bytes(STORE.replace(b"192.0.2.7:", b"192.0.2.8:"))
    assert failures(old.report(empty_node, "--dry-run")) == {CURRENT[7].z32: "invalid"}


def without_pages_of(lost):
    pages = (STORE[start : start + PAGE_BYTES] for start in range(0, len(STORE), PAGE_BYTES))
    return b"".join(bytes(PAGE_BYTES) if lost.payload in page else page for page in pages)


DAMAGED = {
    "not a redb database": b"",
    "a header is incomplete": STORE[:50],
    "damaged (it ends at byte 8192": STORE[:8_192],
    "is not part of a table": without_pages_of(CURRENT[5]),
    "has no table": STORE.replace(b"signed-packets-1", b"signed-packets-2"),
    "file format 9": STORE[:64] + b"\x09" + STORE[65:192] + b"\x09" + STORE[193:],
}


@pytest.mark.parametrize("reason", DAMAGED)
def test_damaged_store_is_rejected(old, empty_node, reason):
    old.store.write_bytes(DAMAGED[reason])
    assert str(old.store) in old.migrate(empty_node, "--dry-run", code=Exit.USAGE, says=reason).stderr
    old.translate(says=reason)
    old.translate("--standby", code=Exit.FAILED, says=reason)


def test_zone_does_not_depend_on_the_store(old, node):
    old.store.write_bytes(b"")
    old.migrate(node, code=Exit.USAGE, says="No packets were moved")
    assert "203.0.113.10" in aspen("zone", "export", "dns.example", "--addr", url_of(node)).stdout


def test_stopped_node_does_not_hide_the_stores_error(old):
    old.store.write_bytes(b"")
    with socket.socket() as stopped:
        stopped.bind(("127.0.0.1", 0))
        addr = "http://{}:{}".format(*stopped.getsockname())
        result = aspen("migrate", "iroh-dns-server", old.config, "--addr", addr, code=Exit.USAGE)
    assert "Moving the zones failed" in result.stderr
    assert "not a redb database" in result.stderr


@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO])
def test_system_error_is_not_a_usage_error(old, empty_node, monkeypatch, number):
    reason = os.strerror(number)
    monkeypatch.setattr(
        "aspen.tools.migrate.iroh.store._read_rows", Mock(side_effect=OSError(number, reason))
    )
    assert "would be created" in old.migrate(empty_node, "--dry-run", code=Exit.FAILED, says=reason).stderr
    old.translate(says=reason)


def test_store_in_format_2_is_moved(old, node):
    old.store.write_bytes(lzma.decompress(FORMAT_2.read_bytes()))
    assert old.store.read_bytes()[64] == 2
    old.migrate(node)
    assert [served(node, each) for each in CURRENT] == [each.payload for each in CURRENT]


def test_missing_store_names_the_option(old, empty_node):
    old.store.unlink()
    old.migrate(empty_node, "--dry-run", code=Exit.USAGE, says="--data-dir")


def test_store_that_keeps_changing_is_not_trusted(old, empty_node, monkeypatch):
    pread = os.pread
    monkeypatch.setattr(os, "pread", lambda *where: pread(*where).replace(STORE[:320], b"a later commit"))
    old.migrate(empty_node, "--dry-run", code=Exit.USAGE, says="stop iroh-dns-server")


def test_damage_never_hides_a_row():
    random = Random(seeded(1))
    used_pages = [start for start in range(0, len(STORE), PAGE_BYTES) if STORE[start]]
    for _ in range(scaled(500, large=20_000)):
        damaged = bytearray(STORE)
        damaged[random.choice(used_pages) + random.randrange(random.choice([8, 256]))] = random.randrange(256)
        with suppress(InputError):
            rows = read_table(bytes(damaged), "signed-packets-1", key_bytes=32)
            assert len(rows) >= 72  # The other commit slot may still have the evicted packet.


# --- the configuration ----------------------------------------------------------------------------


def test_public_server_is_translated(old):
    config = old.node_config(says="https.listen_backlog: Aspen has no such setting")
    assert (config.dns_server.host, config.dns_port) == ("::", 53)
    assert config.dns_server.all_origins == ("dns.example", ".")
    assert (config.admin_listen, config.http_listen) == (("127.0.0.1", 8080), ("127.0.0.1", 8081))
    https = config.dns_server.https_config
    assert (https.host, https.port, https.domains) == ("::", 443, ["dns.example"])
    assert (https.mode, https.acme_challenge, https.letsencrypt_prod) == ("lets_encrypt", "tls-alpn-01", True)
    assert https.letsencrypt_contact == "admin@dns.example"


def test_http_dht_and_rate_limit_are_translated(old):
    old.edit('"smart"', '"disabled"\nhttp.port = 8080\nmainline = {enabled = true, bootstrap = ["a.test:1"]}')
    config = old.node_config(says="--addr http://127.0.0.1:8081")
    assert (config.http_listen, config.admin_listen) == (("::", 8080), ("127.0.0.1", 8081))
    assert config.dns_server.enable_dht_fallback
    assert config.dns_server.dht_bootstrap_nodes == ["a.test:1"]
    assert config.pkarr.puts_per_address == 0


def test_data_directory_is_found_as_the_server_finds_it(old, tmp_path, monkeypatch):
    def directory(*options):
        cert_file = old.node_config(*options).dns_server.https_config.cert_file
        return cert_file.removesuffix("/cert_cache/dns.example.crt")

    old.edit("lets_encrypt", "manual")
    monkeypatch.setenv("IROH_DNS_DATA_DIR", "/variable")
    monkeypatch.setenv("XDG_DATA_HOME", "/share")
    assert (directory("--data-dir", "/option"), directory()) == ("/option", str(tmp_path))
    old.edit("data_dir =", "#")
    assert directory() == "/variable"
    monkeypatch.delenv("IROH_DNS_DATA_DIR")
    assert directory() == "/share/iroh-dns"


@pytest.mark.parametrize(("text", "seconds"), [("1week 12h", 648_000), ("1M1m", 2_630_076), ("5 ms", 1)])
def test_eviction_becomes_the_retention(old, text, seconds):
    old.edit("40years", text)
    assert old.node_config().pkarr.retention_secs == seconds


@pytest.mark.parametrize(
    "numbers", ["(0\u00a07200 900 604800 60) ; note", r"( 0 ; serial\n 2h 900 604800 60 )"]
)
def test_soa_has_zone_file_syntax(old, node, numbers):
    old.edit("0 7200 900 604800 60", numbers)
    old.report(node)
    assert " 7200 900 604800 60" in aspen("zone", "export", "dns.example", "--addr", url_of(node)).stdout


def test_differences_that_clients_notice_are_reported(old):
    old.edit('"smart"', '"smart"\nhttp.port = 80')
    notes = old.translate().stderr
    for difference in ("h2c", "parameter rd", '"status":"healthy"'):
        assert difference in notes


@pytest.mark.parametrize(
    ("valid", "invalid", "reason"),
    [
        ("[dns]", "[dns", "line 12"),
        ("[dns]", "[dns_server]", "missing required field `dns`"),
        ("port = 53", "port = 70000", "dns.port"),
        ("203.0.113.10", "203.0.113", "203.0.113"),
        ('"."]', '"a..b"]', "origins has the invalid name"),
        (" 900 ", " ", "two names and five numbers"),
        ("40years", "40", "not a duration"),
    ],
)
def test_invalid_configuration_is_rejected(old, valid, invalid, reason):
    old.edit(valid, invalid)
    old.translate(code=Exit.USAGE, says=reason)


# --- the first step -------------------------------------------------------------------------------


def test_first_step_lists_everything_that_would_fail(old, monkeypatch):
    monkeypatch.setitem(sys.modules, "acme", None)
    old.edit("7200", "soon")
    old.store.write_bytes(STORE.replace(b"192.0.2.7:", b"192.0.2.8:"))
    report = json.loads(old.translate("--standby", "--json", code=Exit.FAILED).stdout)
    expected = ("old certificate", "package acme", "default_soa")
    for words, obstacle in zip(expected, report["obstacles"], strict=True):
        assert words in obstacle
    assert "damaged or invalid" in report["problems"][0]


def test_postdated_packet_is_only_a_warning(old):
    old.edit("lets_encrypt", "self_signed")
    old.translate("--standby", says="will reject 1 of the 72 packets")


def test_checks_predict_that_the_relay_rejects_a_malformed_record(old, node, monkeypatch):
    message = dns.message.Message(0)
    message.answer.append(dns.rrset.from_rdata("www.", 30, dns.rdata.GenericRdata("IN", "EUI48", b"ab")))
    bad = SignedPacket.sign(Identity.from_seed(bytes(32)), message.to_wire(), CURRENT[0].timestamp_us)
    rows = {bad.public_key: bad.public_key + bad.payload}
    monkeypatch.setattr("aspen.tools.migrate.iroh.store._read_rows", Mock(return_value=rows))
    old.translate(says="1 of the 1 packets can't be moved")
    assert failures(old.report(node, "--dry-run")) == failures(old.report(node)) == {bad.z32: "dns"}


CERTIFICATE_FILES = {
    "manual": ["dns.example.crt", "dns.example.key"],
    "lets_encrypt": ["cached_cert_JWmyM6gwk66e1xbxT2lBaoSpXfzEcEOG5vc6ObkuoS4"],
}


@pytest.mark.parametrize("mode", CERTIFICATE_FILES)
def test_certificate_is_copied_for_the_node(old, tmp_path, mode):
    old.edit("lets_encrypt", mode)
    old.store.write_bytes(lzma.decompress(FORMAT_2.read_bytes()))
    bundle = make_bundle("dns.example")
    (tmp_path / "cert_cache").mkdir()
    for name in CERTIFICATE_FILES[mode]:
        (tmp_path / "cert_cache" / name).write_bytes(bundle.key_pem + bundle.chain_pem)
    old.translate(says="add --cert-dir")
    old.translate("--cert-dir", tmp_path / "absent", code=Exit.USAGE, says="not a directory")
    old.translate("--cert-dir", tmp_path, "--dry-run", code=Exit.USAGE, says="--dry-run")

    tmp_path.chmod(0o750)
    final = old.node_config("--cert-dir", tmp_path).dns_server.https_config
    assert final.mode == mode
    assert Path(final.cert_file).read_bytes() == bundle.chain_pem
    assert Path(final.key_file).read_bytes() == bundle.key_pem
    assert Path(final.key_file).stat().st_mode & 0o777 == 0o640
    standby = old.node_config("--cert-dir", tmp_path, "--standby").dns_server.https_config
    assert (standby.mode, standby.host, standby.key_file) == ("manual", "127.0.0.1", final.key_file)


@pytest.mark.parametrize(
    ("mode", "may_chown"), [(0o1777, True), (0o770, True), (0o755, True), (0o750, False)]
)
def test_key_stays_private_outside_a_services_directory(old, tmp_path, monkeypatch, mode, may_chown):
    bundle = make_bundle("dns.example")
    directory = tmp_path / "cert_cache"
    directory.mkdir()
    directory.chmod(mode)
    (directory / CERTIFICATE_FILES["lets_encrypt"][0]).write_bytes(bundle.key_pem + bundle.chain_pem)
    if not may_chown:
        monkeypatch.setattr(os, "fchown", Mock(side_effect=PermissionError))
    old.translate("--cert-dir", directory, says="only you can read")
    assert (directory / "iroh-dns-server.key").stat().st_mode & 0o777 == 0o600
