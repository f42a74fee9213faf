"""Comments stay beside their records for PowerDNS-Admin, which pairs the two lists by position."""

from itertools import chain, repeat

import pytest

from tests.support.http.powerdns_client import api_in_thread
from tests.support.http.powerdns_requests import NAME, WWW, ZONE

ROWS = {"192.0.2.10": "web", "192.0.2.100": "spare", "192.0.2.2": "", "192.0.2.30": "db", "192.0.2.9": "web"}
DISABLED = "192.0.2.100"


@pytest.fixture(scope="module")
def shared_api(tmp_path_factory):
    with api_in_thread(tmp_path_factory.mktemp("comments")) as api:
        yield api


@pytest.fixture
def api(shared_api):
    shared_api.create(rrsets=[as_rrset(ROWS.items())])
    yield shared_api
    shared_api.ok("DELETE", ZONE)


def as_rrset(rows) -> dict:
    return WWW | {
        "records": [{"content": content, "disabled": content == DISABLED} for content, _ in rows],
        "comments": [{"content": comment, "modified_at": 1} for _, comment in rows],
    }


def shown(api, query="", zone=ZONE) -> dict[str, str]:
    (rrset,) = api.ok("GET", f"{zone}?rrset_name={WWW['name']}{query}").json()["rrsets"]
    comments = chain((comment["content"] for comment in rrset["comments"]), repeat(""))
    return {record["content"]: next(comments) for record in rrset["records"]}


def edit(api, op, *data, zone=NAME, **fields) -> None:
    change = {"op": op, "name": "www", "type": "A", "data": data, **fields}
    api.ok("POST", f"/v1/zones/{zone}/records", {"changes": [change]})


def without(address) -> dict[str, str]:
    return {content: comment for content, comment in ROWS.items() if content != address}


def test_new_zone_keeps_the_pairs(api):
    assert shown(api) == ROWS
    assert shown(api, "&include_disabled=false") == without(DISABLED)


@pytest.mark.parametrize("method", ["PATCH", "PUT"])
def test_comments_can_change_places(api, method):
    rows = dict(zip(reversed(ROWS), ROWS.values(), strict=True))
    api.ok(
        method,
        ZONE,
        {
            "rrsets": [
                each | (as_rrset(rows.items()) if each["type"] == "A" else {}) | {"changetype": "REPLACE"}
                for each in api.zone()["rrsets"]
            ]
        },
    )
    assert shown(api) == rows


def test_duplicate_record_does_not_shift_the_comments(api):
    api.patch(as_rrset([("192.0.2.9", "web"), ("192.0.2.9", "again"), ("192.0.2.1", "db")]))
    assert shown(api) == {"192.0.2.9": "web", "192.0.2.1": "db"}


def test_pairs_outlast_edits_of_records(api):
    edit(api, "enable", DISABLED)
    edit(api, "disable", "192.0.2.9")
    assert shown(api) == ROWS
    edit(api, "delete", "192.0.2.10")
    assert shown(api) == without("192.0.2.10")
    edit(api, "add", "192.0.2.1")
    assert shown(api) == without("192.0.2.10") | {"192.0.2.1": ""}


def test_only_comment_stays_when_a_record_is_added(api):
    api.patch(as_rrset([("192.0.2.9", "first")]))
    edit(api, "add", "192.0.2.1")
    assert shown(api) == {"192.0.2.9": "first", "192.0.2.1": ""}


@pytest.mark.parametrize("keeps_blanks", [True, False])
def test_reworded_comments_keep_their_records(api, keeps_blanks):
    texts = [comment["content"].replace("web", "www") for comment in api.rrset("www", "A")["comments"]]
    edit(api, "comment", comments=[{"content": text} for text in texts if text or keeps_blanks])
    assert shown(api) == ROWS | {"192.0.2.10": "www", "192.0.2.9": "www"}


def test_comments_without_records_follow_the_order_of_the_text(api):
    """Earlier versions stored the comments of PowerDNS-Admin in this way."""
    edit(api, "comment", comments=[])
    edit(api, "comment", comments=[{"content": text} for text in ROWS.values()])
    assert shown(api) == ROWS


def test_variant_keeps_the_pairs(api):
    api.ok("PUT", "/v1/views/office", {"networks": ["10.0.0.0/8"]})
    edit(api, "add", "192.0.2.1", zone=f"{NAME}.office")
    assert shown(api, zone=f"{ZONE}.office") == ROWS | {"192.0.2.1": ""}
    api.ok("DELETE", f"{ZONE}.office")


def test_edited_record_keeps_its_comment(api):
    edit(api, "set", "192.0.2.10", "192.0.2.2", "192.0.2.1", "192.0.2.9")
    assert shown(api) == without("192.0.2.30") | {"192.0.2.1": "db"}
