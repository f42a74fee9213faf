"""The field `nsec3param` and the metadata `NSEC3PARAM` of the PowerDNS API."""

import pytest
from structlog.testing import capture_logs

from tests.support.dns.signed_world import run
from tests.support.e2e.clients import HOST, dns_query
from tests.support.e2e.ports import free_port
from tests.support.http.powerdns_client import Api, api_in_thread
from tests.support.http.powerdns_requests import NAME, NS, TEXT, TOKEN, WWW, ZONE, ZONES
from tests.support.peers.powerdns import PowerDnsPeer

RECOMMENDED = "1 0 0 -"
METADATA = f"{ZONE}/metadata/NSEC3PARAM"
NEW_ZONE = {"name": NAME, "kind": "Native", "nameservers": [NS]}


@pytest.fixture
def api(tmp_path):
    with api_in_thread(tmp_path / "node") as api:
        yield api


def served(api):
    reply = dns_query(api.dns_address[1], NAME, "NSEC3PARAM")
    return [str(record) for rrset in reply.answer for record in rrset]


def outcome(api, method, path, body):
    status = api.send(method, path, body).status_code
    fields = [api.zone()[name] for name in ("dnssec", "nsec3param", "nsec3narrow")]
    return status, fields, api.ok("GET", METADATA).json(), api.metadata().get("NSEC3PARAM"), served(api)


def test_nsec3param_behaves_as_in_powerdns(api, tmp_path):
    port = free_port()
    settings = ["api=yes", f"api-key={TOKEN}", f"webserver-port={port}"]
    settings += [f"{cache}-ttl=0" for cache in ("cache", "zone-metadata-cache", "dnssec-key-cache")]
    with PowerDnsPeer(tmp_path / "powerdns", "\n".join(settings)).start() as peer:
        powerdns = Api(f"http://{HOST}:{port}", (HOST, peer.port))
        for each in (api, powerdns):
            each.create()
        for request in (
            ("PUT", ZONE, {"nsec3param": RECOMMENDED}),
            ("PUT", ZONE, {"nsec3param": ""}),
            ("PUT", ZONE, {"dnssec": True, "nsec3param": RECOMMENDED}),
            ("PUT", ZONE, {"dnssec": True}),
            ("PUT", ZONE, {"nsec3param": "1 0 5 AB12"}),
            ("PUT", ZONE, {"nsec3param": "2 0 0 -"}),
            ("PUT", ZONE, {"nsec3param": "1 0 5000 -"}),
            ("PUT", METADATA, {"metadata": [RECOMMENDED]}),
            ("DELETE", METADATA, None),
            ("PUT", ZONE, {"nsec3param": ""}),
        ):
            assert outcome(api, *request) == outcome(powerdns, *request), request
        for each in (api, powerdns):
            each.ok("DELETE", ZONE)
        creation = ("POST", ZONES, NEW_ZONE | {"dnssec": True, "nsec3param": "1 0 1 ab"})
        assert outcome(api, *creation) == outcome(powerdns, *creation)


def test_bad_parameters_change_nothing(api):
    requests = [{"dnssec": True, "nsec3param": text} for text in ("1 1 0 -", "1 0 51 -", "yes", " ", "é", 1)]
    requests.append({"dnssec": False, "nsec3param": RECOMMENDED})
    for fields in requests:
        api.refused("POST", ZONES, NEW_ZONE | fields)
    before = api.create(dnssec=True, rrsets=[WWW])
    for fields in requests:
        api.refused("PUT", ZONE, {"account": "never", "zone": TEXT, **fields})
    assert api.zone() == before


def test_zone_and_variant_can_be_sent_back(api):
    before = api.create(dnssec=True, nsec3param="1 0 2 ab")
    with capture_logs() as logs:
        api.ok("PUT", ZONE, before | {"rrsets": None})
        api.set_metadata("NSEC3PARAM", "1 0 2 ab")
    assert api.zone() == before
    assert "input_ignored" not in {entry["event"] for entry in logs}
    api.ok("PUT", ZONE, before)

    variant = api.create(name=f"{NAME}.internal", dnssec=False, nsec3param="")
    assert variant["nsec3param"] == "1 0 2 ab"
    api.ok("PUT", variant["url"], variant)
    for other in ("", RECOMMENDED):
        assert "`nsec3param`" in api.refused("PUT", variant["url"], {"nsec3param": other})


def test_zone_resumes_nsec3_unless_the_request_says_otherwise(api):
    api.create(dnssec=True, nsec3param=RECOMMENDED)
    for fields, expected in (({}, RECOMMENDED), ({"nsec3param": ""}, "")):
        api.ok("PUT", ZONE, {"dnssec": False, "nsec3param": RECOMMENDED})
        assert api.zone()["nsec3param"] == ""
        api.ok("PUT", ZONE, api.zone())
        assert served(api) == [RECOMMENDED], "the zone waits for the removal of its DS"
        api.ok("PUT", ZONE, {"dnssec": True, **fields})
        assert api.zone()["nsec3param"] == expected


def test_presigned_zone_keeps_the_parameters_of_its_signer(api, tmp_path):
    (tmp_path / "zone").write_text(TEXT)
    run(tmp_path, "dnssec-keygen", "-a", "13", "-f", "KSK", NAME)
    run(tmp_path, "dnssec-signzone", "-Sz", "-3", "ab", "-H", "0", "-o", NAME, "-f", "signed", "zone")
    api.ok("POST", f"/v1/zones/{NAME}/import?presigned=true", data=(tmp_path / "signed").read_bytes())
    for text, is_ignored in (("1 0 0 ab", False), ("", True), (RECOMMENDED, True)):
        with capture_logs() as logs:
            api.ok("PUT", ZONE, {"dnssec": True, "nsec3param": text})
        assert any(entry["event"] == "input_ignored" for entry in logs) == is_ignored
    api.ok("DELETE", METADATA)
    assert api.zone()["nsec3param"] == "1 0 0 ab"


def test_each_change_of_the_chain_is_audited(api):
    api.create()
    for nsec3param in ("", RECOMMENDED, RECOMMENDED, "1 0 0 ab", ""):
        api.ok("PUT", ZONE, {"dnssec": True, "nsec3param": nsec3param})
    summaries = [entry["summary"] for entry in api.ok("GET", "/v1/audit?kind=dnssec").json()["entries"]]
    assert [summary for summary in reversed(summaries) if "NSEC3" in summary] == [
        "switched from NSEC to NSEC3",
        "NSEC3 parameters changed",
        "switched from NSEC3 to NSEC",
    ]
