"""Variants, views and networks in the PowerDNS API of a real node."""

import pytest
import requests

from tests.support.http import powerdns_requests as pdns

ZONE = "/zones/example.com."
VARIANT = "/zones/example.com..internal"


class Api:
    """Sends requests to paths below the server's, and checks their status."""

    def __init__(self, url: str, key: str = pdns.TOKEN) -> None:
        self.url = url
        self.key = key

    def __call__(self, request: str, body: dict | None = None, status: int | None = None):
        method, path = request.split()
        url = self.url + pdns.SERVER + path
        response = requests.request(method, url, json=body, headers={"X-API-Key": self.key}, timeout=60)
        assert response.status_code == status if status else response.ok, response.text
        return response.json() if "json" in response.headers.get("Content-Type", "") else response.text

    def addresses(self, path: str) -> dict[str, str]:
        rrsets = [rrset for rrset in self(f"GET {path}")["rrsets"] if rrset["type"] == "A"]
        return {rrset["name"].partition(".")[0]: rrset["records"][0]["content"] for rrset in rrsets}

    def with_token(self, resource: str) -> Api:
        headers = {"Authorization": f"Bearer {pdns.TOKEN}"}
        created = requests.put(
            f"{self.url}/v1/tokens/t", json={"write": [resource]}, headers=headers, timeout=60
        )
        return Api(self.url, created.json()["token"])


def address(label: str, content: str | None = None) -> dict:
    """Return the change that replaces a name's address or, without `content`, deletes it."""
    records = [{"content": content}] if content else []
    return {
        "name": f"{label}.example.com.",
        "type": "A",
        "changetype": "REPLACE",
        "ttl": 60,
        "records": records,
    }


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with pdns.one_node(tmp_path_factory.mktemp("node")) as url:
        yield url


@pytest.fixture
def api(url):
    """Create the zone, and afterwards delete it and all views."""
    api = Api(url)
    rrsets = [address("www", "192.0.2.1"), address("old", "192.0.2.9")]
    api("POST /zones", {"name": "example.com.", "kind": "Native", "nameservers": [pdns.NS], "rrsets": rrsets})
    yield api
    api(f"DELETE {ZONE}")
    for view in api("GET /views")["views"]:
        api(f"DELETE /views/{view}")


@pytest.fixture
def variant(api):
    api("POST /zones", {"name": "example.com..internal", "kind": "Native", "nameservers": [pdns.NS]}, 201)
    api(f"PATCH {VARIANT}", {"rrsets": [address("www", "10.0.0.5")]})


def test_variant_reads_as_a_whole_zone(api, variant):
    assert api.addresses(VARIANT) == {"www": "10.0.0.5", "old": "192.0.2.9"}
    assert api.addresses(ZONE) == {"www": "192.0.2.1", "old": "192.0.2.9"}
    assert "10.0.0.5" in api(f"GET {VARIANT}/export")
    assert [zone["id"] for zone in api("GET /zones")] == ["example.com.", "example.com..internal"]


def test_export_of_a_variant_is_marked(api, variant):
    assert api(f"GET {VARIANT}/export").startswith(";aspen-view internal\n")
    assert ";aspen-view" not in api(f"GET {ZONE}/export")


def test_deleting_an_inherited_rrset_hides_it(api, variant):
    api(f"PATCH {VARIANT}", {"rrsets": [address("old")]})
    assert api.addresses(VARIANT) == {"www": "10.0.0.5"}
    assert "old" in api.addresses(ZONE)


def test_variant_with_records_is_the_whole_view(api):
    api(
        "POST /zones",
        {"name": "example.com..internal", "kind": "Native", "rrsets": [address("www", "10.0.0.5")]},
    )
    assert api.addresses(VARIANT) == {"www": "10.0.0.5"}


def test_variant_accepts_what_it_has_returned(api, variant):
    read = api(f"GET {VARIANT}")
    api(f"PUT {VARIANT}", read)
    api(f"PATCH {VARIANT}", {"rrsets": [rrset | {"changetype": "REPLACE"} for rrset in read["rrsets"]]})
    assert api.addresses(VARIANT) == {"www": "10.0.0.5", "old": "192.0.2.9"}


def test_variant_cannot_change_its_zone(api, variant):
    api(f"PUT {VARIANT}", {"account": "other"}, 422)
    api(f"PUT {VARIANT}", {"dnssec": True}, 422)
    api(f"PUT {VARIANT}/metadata/ALLOW-AXFR-FROM", {"metadata": ["0.0.0.0/0"]}, 422)
    api(
        f"PATCH {VARIANT}", {"rrsets": [{"name": "example.com.", "type": "SOA", "changetype": "DELETE"}]}, 422
    )


def test_view_lists_and_removes_its_variants(api):
    api("POST /views/internal", {"name": "example.com..internal"}, 204)
    assert api("GET /views") == {"views": ["internal"]}
    assert api("GET /views/internal") == {"zones": ["example.com..internal"]}
    api("POST /views/lab", {"name": "example.com..internal"}, 422)
    api("DELETE /views/internal", status=422)
    api("DELETE /views/internal/example.com..internal", status=204)
    api(f"GET {VARIANT}", status=404)
    api("DELETE /views/internal", status=204)


def test_network_moves_between_views(api):
    for view in "internal", "lab":
        api("PUT /networks/fd00::/8", {"view": view}, 204)
        assert api("GET /networks") == {"networks": [{"network": "fd00::/8", "view": view}]}
    assert api("GET /networks/fd00::/8")["view"] == "lab"
    api("PUT /networks/fd00::/8", {"view": ""}, 204)
    api("GET /networks/fd00::/8", status=404)
    api("PUT /networks/10.0.0.1/8", {"view": "lab"}, 422)


def test_server_id_selects_a_view(api, variant):
    assert [zone["name"] for zone in api("GET ..internal/zones")] == ["example.com."]
    api(f"PATCH ..internal{ZONE}", {"rrsets": [address("wiki", "10.0.0.6")]})
    assert api.addresses(f"..internal{ZONE}") == api.addresses(VARIANT)
    assert "wiki" not in api.addresses(ZONE)
    api(f"PATCH ..typo{ZONE}", {"rrsets": [address("wiki", "10.0.0.6")]}, 404)


def test_token_for_a_variant_is_confined_to_it(api, variant):
    limited = api.with_token("zone:example.com..internal")
    limited(f"PATCH {VARIANT}", {"rrsets": [address("wiki", "10.0.0.6")]})
    limited(f"PATCH {ZONE}", {"rrsets": [address("wiki", "10.0.0.6")]}, 404)
    limited("PUT /networks/0.0.0.0/0", {"view": "internal"}, 422)
    limited("POST /zones", {"name": "example.com..lab", "kind": "Native"}, 422)
    assert [zone["name"] for zone in limited("GET /zones")] == ["example.com..internal"]


def test_search_finds_only_what_a_variant_does_not_inherit(api, variant):
    assert [hit["zone"] for hit in api("GET /search-data?q=10.0.0.5")] == ["example.com..internal"]
    assert [hit["zone"] for hit in api("GET /search-data?q=192.0.2.9")] == ["example.com."]
