"""The operations that take several commands."""

from base64 import b64encode
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from aspen.base import limits
from tests.zones.interruptions.site import GUEST, OUTSIDER, PRIMARY, PRIMARY_PORT, Request, Site

PARENT = "example.com"
CHILD = "corp.example.com"
GRANDCHILD = "hr.corp.example.com"
ORIGIN = "aspen.test"
CATALOG = "catalog.example"
CONSUMED = "consumed.example"
INTERNAL = ["internal"]
POWERDNS = "/api/v1/servers/localhost"
ZONE_FILE = "$TTL 300\n@ SOA dc1 h 1 7200 900 1209600 300\n@ NS dc1\ndc1 A 10.40.0.1\n"


class Case(NamedTuple):
    setup: Sequence[Request | Callable[[Site], Awaitable[None]]]
    request: Request
    is_repaired: bool = False
    """True if the leader completes or reverts the operation, even if nobody repeats the request."""
    harmless: Sequence[str] = ()
    """Records without any user data, which a query may get in between."""


def post(path: str, body: Any = None) -> Request:
    return Request("POST", f"/v1/zones/{path}", {} if body is None else body)


def delete(path: str) -> Request:
    return Request("DELETE", f"/v1/zones/{path}")


def create(zone: str, **settings: Any) -> Request:
    glue = {"name": "dc1", "type": "A", "ttl": 300, "data": ["10.20.0.1"]}
    body = {"name": zone, "nameservers": ["dc1"], "records": [glue], "settings": settings}
    return Request("POST", "/v1/zones", body)


def configure(zone: str, **settings: Any) -> Request:
    return Request("PATCH", f"/v1/zones/{zone}?publish=true", {"settings": settings})


def sign(zone: str, **policy: Any) -> Request:
    return post(f"{zone}/dnssec", {"policy": policy})


def set_address(zone: str, address: str, **options: Any) -> Request:
    change = {"op": "set", "name": "www", "type": "A", "data": [address]}
    return post(f"{zone}/records", {"changes": [change], **options})


def set_view(name: str, *networks: str, **more: Any) -> Request:
    return Request("PUT", f"/v1/views/{name}", {"networks": networks, **more})


def follow(zone: str, **settings: Any) -> Request:
    return post(
        f"{zone}/primaries?publish=true", {"primaries": [PRIMARY], "replace": True, "settings": settings}
    )


def powerdns(method: str, path: str, **body: Any) -> Request:
    return Request(method, f"{POWERDNS}/{path}", body or None)


def base64(data: bytes) -> str:
    return b64encode(data).decode()


COMMON_SETUP = (
    set_view("internal", "127.1.0.0/16"),
    set_view("office", "127.1.1.0/24"),
    set_view("guests", "127.3.0.0/16", secondaries=[GUEST]),
    post(f"{CATALOG}/catalog", {"settings": {"transfer_acl": [OUTSIDER, GUEST]}}),
)
"""All zones inherit the catalog's transfer rules."""

SIGNED_PARENT = (create(PARENT), sign(PARENT))
PUBLIC_CHILD = (*SIGNED_PARENT, create(CHILD), sign(CHILD), Site.publish_ds_records)
PRIVATE_CHILD = (*SIGNED_PARENT, create(CHILD, views=INTERNAL), sign(CHILD), Site.publish_ds_records)
PRIVATE_FAMILY = (create(PARENT, views=INTERNAL), sign(PARENT), create(CHILD, views=INTERNAL))
FORWARD_CHILD = Request(
    "POST", "/v1/forwards", {"suffix": CHILD, "servers": ["127.9.0.1"], "view": "internal"}
)
NESTED_VARIANT = (*PRIVATE_CHILD, set_address(f"{PARENT}..office", "10.0.0.6"))

DELEGATIONS = {
    "create a private child": Case(SIGNED_PARENT, create(CHILD, views=INTERNAL)),
    "delete a private child": Case(PRIVATE_CHILD, delete(CHILD)),
    "restore a private child": Case((*PRIVATE_CHILD, delete(CHILD)), post(f"{CHILD}/undo")),
    "restore a public child": Case((*PUBLIC_CHILD, delete(CHILD)), post(f"{CHILD}/undo")),
    "make a child private": Case(PUBLIC_CHILD, configure(CHILD, views=INTERNAL)),
    "make a child public": Case(PRIVATE_CHILD, configure(CHILD, views=[])),
    "move a child to another view": Case(PRIVATE_CHILD, configure(CHILD, views=["guests"])),
    "give a child a query ACL": Case(PUBLIC_CHILD, configure(CHILD, query_acl=["127.1.0.0/16"])),
    "make a parent public": Case(PRIVATE_FAMILY, configure(PARENT, views=[])),
    "create a nested variant": Case(PRIVATE_CHILD, set_address(f"{PARENT}..office", "10.0.0.6")),
    "widen a nested view": Case(
        (*PRIVATE_CHILD, set_address(f"{PARENT}..office", "10.0.0.6")),
        set_view("office", "127.1.1.0/24", f"{OUTSIDER}/32", secondaries=[OUTSIDER]),
    ),
    "create a nested variant from its source": Case(
        PRIVATE_CHILD, Request("PATCH", f"/v1/zones/{PARENT}..office/source", {"before": [], "after": []})
    ),
    "forward a subdomain": Case(SIGNED_PARENT, FORWARD_CHILD),
    "stop forwarding a subdomain": Case(
        (*SIGNED_PARENT, FORWARD_CHILD), Request("DELETE", f"/v1/forwards?suffix={CHILD}")
    ),
    "move a view out of another": Case(
        NESTED_VARIANT, Request("PATCH", "/v1/views/office?publish=true", {"networks": ["127.2.0.0/16"]})
    ),
    "create a zone in the middle": Case((*SIGNED_PARENT, create(GRANDCHILD)), create(CHILD, views=INTERNAL)),
    "delete a zone in the middle": Case((*PUBLIC_CHILD, create(GRANDCHILD)), delete(CHILD)),
}

CONSUME = post(f"{CONSUMED}/consumer", {"primaries": [PRIMARY]})
PRIVATE_ZONE = (create(PARENT, views=INTERNAL),)

SECONDARY_ZONES = {
    "create a private secondary zone": Case((), follow(PARENT, views=INTERNAL)),
    "replace a public zone with a private one": Case((create(PARENT),), follow(PARENT, views=INTERNAL)),
    "replace a private zone with a public one": Case(PRIVATE_ZONE, follow(PARENT, views=[])),
    "replace a zone with one in another view": Case(PRIVATE_ZONE, follow(PARENT, views=["guests"])),
    "replace a zone and allow more transfers": Case(
        (create(PARENT, query_acl=[GUEST], transfer_acl=[GUEST]),),
        follow(PARENT, transfer_acl=[GUEST, OUTSIDER]),
    ),
    "replace a zone and allow other transfers": Case(
        (create(PARENT, query_acl=[GUEST], transfer_acl=[GUEST]),), follow(PARENT, transfer_acl=[OUTSIDER])
    ),
    "create a private secondary child": Case(SIGNED_PARENT, follow(CHILD, views=INTERNAL)),
    "make a secondary child private": Case((*SIGNED_PARENT, follow(CHILD)), follow(CHILD, views=INTERNAL)),
    "consume a catalog below a signed zone": Case(
        SIGNED_PARENT, post(f"{CHILD}/consumer?publish=true", {"primaries": [PRIMARY]})
    ),
    "retransfer": Case((follow(PARENT),), post(f"{PARENT}/retransfer")),
    "promote": Case((follow(PARENT),), delete(f"{PARENT}/primaries")),
    "publish a catalog": Case(
        (delete(CATALOG), create(PARENT)),
        post(f"{CATALOG}/catalog", {"settings": {}}),
        harmless=(f"{CATALOG}. SOA", f"{CATALOG}. NS invalid."),
    ),
    "consume a catalog": Case((), CONSUME),
    "stop consuming": Case((CONSUME,), delete(f"{CONSUMED}/consumer")),
}

IMPORT_KEY = post(f"{PARENT}/dnssec/keys", {"keys": [{"private_key": base64(bytes(range(32)))}]})
IMPORTED_KEY_TAG = 24401
NSEC3_ZONE = (create(PARENT), sign(PARENT, denial="nsec3"))

SIGNING = {
    "sign a parent": Case(
        (create(PARENT), create(CHILD, views=INTERNAL), create(f"shop.{PARENT}")), sign(PARENT)
    ),
    "sign the parent of a forwarding rule": Case((create(PARENT), FORWARD_CHILD), sign(PARENT)),
    "sign an origin": Case((create(ORIGIN), create(f"corp.{ORIGIN}", views=INTERNAL)), sign(ORIGIN)),
    "switch to NSEC3": Case(SIGNED_PARENT, sign(PARENT, denial="nsec3")),
    "start a rollover": Case(PUBLIC_CHILD, post(f"{CHILD}/dnssec", {"step": "rollover"})),
    "unsign a child": Case(PRIVATE_CHILD, delete(f"{CHILD}/dnssec")),
    "unsign by force": Case(NSEC3_ZONE, delete(f"{PARENT}/dnssec?force=true")),
    # Only the deleted zone's copy says that this parent has delegated it.
    "restore the child of a parent that is no longer signed": Case(
        (*PUBLIC_CHILD, delete(CHILD), delete(f"{PARENT}/dnssec?force=true")), post(f"{CHILD}/undo")
    ),
    "import keys": Case((create(PARENT),), IMPORT_KEY),
}

REVERSE_ZONES = Request("POST", "/v1/reverse-zones", {"network": "192.0.2.0/23", "nameservers": ["ns.test."]})
WITH_PTR = (REVERSE_ZONES, create(PARENT), set_address(PARENT, "192.0.2.1", ptr=True))
IMPORT = post(f"{PARENT}/import", ZONE_FILE.encode())
FOLDER = tuple(Request("PUT", f"/v1/kv/app/{name}", b"value") for name in "ab")
FOREIGN_KEY = f"256 3 13 {base64(bytes(64))}"
SIGNED_FILE = f"{ZONE_FILE}@ DNSKEY {FOREIGN_KEY}\n@ NSEC3PARAM 1 0 0 -\n"
TOO_LARGE_FOR_EDIT = ZONE_FILE + "".join(
    f"h{number // 50} AAAA 2001:db8::{number:x}\n" for number in range(limits.ZONE_UPDATE_CHANGES)
)
ADD_FOREIGN_KEY = post(
    f"{PARENT}/records", {"changes": [{"op": "add", "name": "@", "type": "DNSKEY", "data": [FOREIGN_KEY]}]}
)
CHECK = {"check": f"tcp:{PRIMARY_PORT}", "addresses": ["127.0.0.1"]}
DRAINED = (Request("PUT", "/v1/checks/web", CHECK), Site.drain_address)

BULK_CHANGES = {
    "import without DNSSEC records": Case(
        (), post(f"{PARENT}/import?drop_dnssec=true", SIGNED_FILE.encode())
    ),
    "undo in two steps": Case(
        (*SIGNED_PARENT, ADD_FOREIGN_KEY, post(f"{PARENT}/import", TOO_LARGE_FOR_EDIT.encode())),
        post(f"{PARENT}/undo", {"number": 2, "since": True}),
    ),
    "import into a signed zone": Case(SIGNED_PARENT, IMPORT),
    "import a private child": Case(SIGNED_PARENT, post(f"{CHILD}/import?views=internal", ZONE_FILE.encode())),
    "undo an import": Case((create(PARENT), IMPORT), post(f"{PARENT}/undo")),
    "copy a zone": Case(NSEC3_ZONE, post(f"example.net/copy?source={PARENT}", b"")),
    "create reverse zones": Case((), REVERSE_ZONES),
    "change an address and its PTR": Case(WITH_PTR, set_address(PARENT, "192.0.3.1", ptr=True)),
    "paste an address with its PTR": Case(WITH_PTR, post(f"{PARENT}/paste?ptr=true", b"mail A 192.0.3.1")),
    "replace an address": Case(
        (create(PARENT), create(CHILD, views=INTERNAL)),
        Request("POST", "/v1/replace-address", {"old": "10.20.0.1", "new": "10.20.0.2"}),
    ),
    "paste over an address and its PTR": Case(
        WITH_PTR, post(f"{PARENT}/paste?ptr=true&replace=true", b"www A 192.0.3.1")
    ),
    "replace an address and its PTR": Case(
        (*WITH_PTR, create(CHILD), set_address(CHILD, "192.0.2.1")),
        Request("POST", "/v1/replace-address", {"old": "192.0.2.1", "new": "192.0.3.1", "ptr": True}),
    ),
    "remove a check with a drained address": Case(DRAINED, Request("DELETE", "/v1/checks/web")),
    "remove a drained address": Case(
        DRAINED, Request("PUT", "/v1/checks/web", CHECK | {"addresses": ["127.0.0.2"]})
    ),
    "copy a folder over its subfolder": Case(
        (*FOLDER, Request("PUT", "/v1/kv/app/new/b", b"old")),
        Request(
            "POST",
            "/v1/folders/copy",
            {"prefix": base64(b"app/"), "to": base64(b"app/new/"), "overwrite": True},
        ),
    ),
    "copy a folder": Case(
        FOLDER, Request("POST", "/v1/folders/copy", {"prefix": base64(b"app/"), "to": base64(b"new/")})
    ),
    "delete a folder": Case(FOLDER, Request("POST", "/v1/folders/delete", {"prefix": base64(b"app/")})),
}

POWERDNS_REQUESTS = {
    "create a signed zone": Case(
        (), powerdns("POST", "zones", name=f"{PARENT}.", kind="Native", nameservers=["ns.test."], dnssec=True)
    ),
    "replace a zone": Case(
        (create(PARENT),), powerdns("PUT", f"zones/{PARENT}.", zone=ZONE_FILE, account="ann")
    ),
    "promote, replace and sign a zone": Case(
        (follow(PARENT),),
        powerdns("PUT", f"zones/{PARENT}.", kind="Native", zone=ZONE_FILE, dnssec=True, account="ann"),
    ),
    "make a zone secondary": Case(
        (create(PARENT),), powerdns("PUT", f"zones/{PARENT}.", kind="Slave", masters=[PRIMARY], account="ann")
    ),
    "switch to NSEC3": Case(
        SIGNED_PARENT, powerdns("PUT", f"zones/{PARENT}.", nsec3param="1 0 0 -", account="ann")
    ),
    "turn signing off": Case(PUBLIC_CHILD, powerdns("PUT", f"zones/{CHILD}.", dnssec=False)),
    "delete the NS records": Case(
        (create(PARENT),),
        powerdns(
            "PATCH", f"zones/{PARENT}.", rrsets=[{"name": f"{PARENT}.", "type": "NS", "changetype": "DELETE"}]
        ),
    ),
    "delete a private child": Case(PRIVATE_CHILD, powerdns("DELETE", f"zones/{CHILD}.")),
    "retransfer": Case((follow(PARENT),), powerdns("PUT", f"zones/{PARENT}./axfr-retrieve")),
    "add a key": Case(
        (create(PARENT),), powerdns("POST", f"zones/{PARENT}./cryptokeys", keytype="csk", active=True)
    ),
    "delete a key": Case(
        (create(PARENT), IMPORT_KEY, sign(PARENT)),
        powerdns("DELETE", f"zones/{PARENT}./cryptokeys/{IMPORTED_KEY_TAG}"),
    ),
    "add a nested variant": Case(PRIVATE_CHILD, powerdns("POST", "views/office", name=f"{PARENT}..office")),
    "remove a nested variant": Case(NESTED_VARIANT, powerdns("DELETE", f"views/office/{PARENT}..office")),
    "add a network to a nested view": Case(
        NESTED_VARIANT, powerdns("PUT", "networks/127.2.0.0/16", view="office")
    ),
    "add a variant to a new view": Case(
        (create(PARENT),), powerdns("POST", "views/lab", name=f"{PARENT}..lab")
    ),
}

CASES = {
    **{name: case._replace(is_repaired=True) for name, case in DELEGATIONS.items()},
    **SECONDARY_ZONES,
    **SIGNING,
    **BULK_CHANGES,
    **{f"PowerDNS: {name}": case for name, case in POWERDNS_REQUESTS.items()},
}

IN_EVERY_RUN = (
    "create a private child",
    "make a child private",
    "make a parent public",
    "forward a subdomain",
    "replace a private zone with a public one",
    "replace a zone and allow other transfers",
    "publish a catalog",
    "consume a catalog",
    "import a private child",
    "unsign by force",
    "restore the child of a parent that is no longer signed",
    "import without DNSSEC records",
    "change an address and its PTR",
    "replace an address and its PTR",
    "PowerDNS: replace a zone",
    "PowerDNS: delete a private child",
)
"""The other cases run at night, because each interruption starts a node."""

NEEDS_KEY = {
    # Without its key, the request undoes the undo.
    "restore a private child",
    "restore a public child",
    "restore the child of a parent that is no longer signed",
    # The first change destroys what the later steps need, so only the key has it.
    "change an address and its PTR",
    "paste over an address and its PTR",
    "replace an address and its PTR",
    "remove a check with a drained address",
    "remove a drained address",
    "copy a folder over its subfolder",
    # The zone or key exists by now, so the request doesn't get to its later steps.
    "copy a zone",
    "PowerDNS: create a signed zone",
    "PowerDNS: add a key",
    # The records are imported again, with the SOA timer that signing has lowered.
    "PowerDNS: promote, replace and sign a zone",
    # The first transfer is left to the leader's refresher, which a `Site` doesn't run.
    "create a private secondary zone",
    "create a private secondary child",
    # The rollover is in progress by now, and waits for the leader to renew the signatures.
    "start a rollover",
}
"""The cases that a repeat finishes only if it has the idempotency key of the first attempt."""

WITHOUT_CASE = {
    # These write one setting.
    "/v1/config",
    "/v1/grants/{subject}",
    "/v1/notifications",
    "/v1/notifications/{name}",
    "/v1/packets/allowed/{key}",
    "/v1/packets/denied/{key}",
    "/v1/tokens/{name}",
    "/v1/tsig-keys/{name}",
    "/v1/zone-defaults",
    "/v1/zones/{zone}/consumer/removals",
    "DELETE /v1/views/{view}",
    f"{POWERDNS}/tsigkeys",
    f"{POWERDNS}/tsigkeys/{{name}}",
    f"DELETE {POWERDNS}/views/{{view}}",
    # These only change a zone's settings, or share the handler of another case.
    f"{POWERDNS}/zones/{{zone}}/metadata",
    f"{POWERDNS}/zones/{{zone}}/metadata/{{kind}}",
    f"{POWERDNS}..{{view}}/zones/{{zone}}",
    # Only drains take a second command, and tests/http/test_idempotency.py interrupts those.
    "/v1/services/{instance}",
}
"""The paths and routes of the writes that need no case."""
