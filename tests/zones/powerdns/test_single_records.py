"""EXTEND and PRUNE, as PowerDNS 5 defines them."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.http.powerdns_client import api_in_thread
from tests.support.http.powerdns_requests import NAME, WWW, ZONE


def step(changetype, *numbers, disabled=False, **fields):
    records = [{"content": f"2001:DB8::{number}", "disabled": disabled} for number in numbers]
    return WWW | {"type": "AAAA", "ttl": 60, "changetype": changetype, "records": records} | fields


@pytest.fixture(scope="module")
def shared_api(tmp_path_factory):
    with api_in_thread(tmp_path_factory.mktemp("single")) as api:
        api.ok("PUT", "/v1/views/lab", {"networks": ["10.0.0.0/8"]})
        yield api


@pytest.fixture
def api(shared_api):
    shared_api.create(rrsets=[step("REPLACE", 1, 2, comments=[{"content": "kept"}])])
    yield shared_api
    shared_api.ok("DELETE", ZONE)


def shown(api, zone=ZONE) -> set[str]:
    """Return the number of each record, with a minus sign if it is disabled, and the comments."""
    found = set()
    for rrset in api.ok("GET", f"{zone}?rrset_name={WWW['name']}").json()["rrsets"]:
        for record in rrset["records"]:
            found.add("-" * record["disabled"] + record["content"].removeprefix("2001:DB8::"))
        found |= {comment["content"] for comment in rrset["comments"]}
    return found


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([step("EXTEND", 3), step("extend", 4, disabled=True)], "1 2 3 -4 kept"),
        ([step("PRUNE", "01", ttl=5)], "2 kept"),
        ([step("PRUNE", 1), step("PRUNE", 2)], ""),
        ([step("PRUNE", 1), step("EXTEND", 1, disabled=True)], "-1 2 kept"),
        ([step("EXTEND", 1, disabled=True)], "-1 2 kept"),
        ([step("PRUNE", 9, write_unchanged=True)], "1 2 kept"),
        ([step("DELETE"), step("EXTEND", 3, ttl=5)], "3"),
        ([step("EXTEND", 3), step("DELETE")], ""),
        ([step("EXTEND", 3), step("REPLACE", 4, 5), step("PRUNE", 4)], "5 kept"),
        ([step("EXTEND", 3), step("REPLACE", records=None, comments=[{"content": "new"}])], "1 2 3 new"),
        (
            [step("EXTEND", type="CNAME", records=[{"content": "a."}]), step("PRUNE", 1), step("PRUNE", 2)],
            "a.",
        ),
    ],
)
def test_steps_apply_in_order(api, steps, expected):
    api.ok("PATCH", ZONE, {"rrsets": steps})
    assert shown(api) == set(expected.split())


def test_steps_find_and_keep_disabled_records(api):
    api.ok("PATCH", ZONE, {"rrsets": [step("REPLACE", 1, 2, disabled=True)]})
    api.ok("PATCH", ZONE, {"rrsets": [step("EXTEND", 3), step("PRUNE", 2, ttl=None)]})
    assert shown(api) == {"-1", "3", "kept"}


def test_extend_enables_a_disabled_record(api):
    api.ok("PATCH", ZONE, {"rrsets": [step("REPLACE", 1, 2, disabled=True)]})
    api.ok("PATCH", ZONE, {"rrsets": [step("EXTEND", 1)]})
    assert shown(api) == {"1", "-2", "kept"}


def test_redundant_and_refused_steps_change_nothing(api):
    before = api.ok("GET", ZONE).json()
    api.ok("PATCH", ZONE, {"rrsets": [step("EXTEND", 1, ttl=5), step("PRUNE", 9)]})
    for refused, reason in (
        (step("EXTEND", 4, ttl=5), "TTL of the other records"),
        (step("EXTEND", 1, disabled=True, ttl=5), "TTL of the other records"),
        (step("EXTEND", 4, ttl=None), "`ttl` is missing"),
        (step("EXTEND", 4, 5), "exactly one record"),
        (step("PRUNE"), "exactly one record"),
        (step("PRUNE", "x"), "2001:DB8::x"),
        (step("EXTEND", type="ALIAS", records=[{"content": NAME}]), "has an ALIAS"),
    ):
        assert reason in api.send("PATCH", ZONE, {"rrsets": [step("EXTEND", 3), refused]}).json()["error"]
    assert api.ok("GET", ZONE).json() == before


@pytest.mark.parametrize("kind", ["plain", "signed", "variant"])
def test_concurrent_clients_lose_no_record(api, kind):
    zone = f"{ZONE}.lab" if kind == "variant" else ZONE
    if kind == "signed":
        api.ok("PUT", ZONE, {"dnssec": True})
    elif kind == "variant":
        change = {"op": "set", "name": "own", "type": "TXT", "data": ["text"]}
        api.ok("POST", f"/v1/zones/{NAME}.lab/records", {"changes": [change]})
    with ThreadPoolExecutor(6) as pool:
        list(
            pool.map(lambda number: api.ok("PATCH", zone, {"rrsets": [step("EXTEND", number)]}), range(3, 9))
        )
    assert shown(api, zone) - {"kept"} == set("12345678")
