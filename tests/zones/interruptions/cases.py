"""The operations that take several commands."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from tests.zones.interruptions.site import GUEST, OUTSIDER, PRIMARY, Request, Site

PARENT = "example.com"
CHILD = "corp.example.com"
GRANDCHILD = "hr.corp.example.com"
CATALOG = "catalog.example"
CONSUMED = "consumed.example"
INTERNAL = ["internal"]


class Case(NamedTuple):
    setup: Sequence[Request | Callable[[Site], Awaitable[None]]]
    request: Request
    is_repaired: bool = False
    """True if the leader completes or reverts the operation, even if nobody repeats the request."""
    may_stay_incomplete: bool = False
    """True if `docs/reference/idempotency.md` says that a repeat may get `possibly_incomplete`."""


def post(path: str, body: Any = None) -> Request:
    return Request("POST", f"/v1/zones/{path}", {} if body is None else body)


def delete(path: str) -> Request:
    return Request("DELETE", f"/v1/zones/{path}")


def create(zone: str, **settings: Any) -> Request:
    glue = {"name": "dc1", "type": "A", "ttl": 300, "data": ["10.20.0.1"]}
    body = {"name": zone, "nameservers": ["dc1"], "records": [glue], "settings": settings}
    return Request("POST", "/v1/zones", body)


def configure(zone: str, **settings: Any) -> Request:
    return Request("PATCH", f"/v1/zones/{zone}", {"settings": settings})


def sign(zone: str, **policy: Any) -> Request:
    return post(f"{zone}/dnssec", {"policy": policy})


def set_address(zone: str, address: str, **options: Any) -> Request:
    change = {"op": "set", "name": "www", "type": "A", "data": [address]}
    return post(f"{zone}/records", {"changes": [change], **options})


def set_view(name: str, *networks: str, **more: Any) -> Request:
    return Request("PUT", f"/v1/views/{name}", {"networks": networks, **more})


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

DELEGATIONS = {
    "create a private child": Case(SIGNED_PARENT, create(CHILD, views=INTERNAL)),
    "delete a private child": Case(PRIVATE_CHILD, delete(CHILD)),
    "restore a private child": Case((*PRIVATE_CHILD, delete(CHILD)), post(f"{CHILD}/undo")),
    "restore a public child": Case(
        (*PUBLIC_CHILD, delete(CHILD)), post(f"{CHILD}/undo"), may_stay_incomplete=True
    ),
    "make a child private": Case(PUBLIC_CHILD, configure(CHILD, views=INTERNAL)),
    "make a child public": Case(PRIVATE_CHILD, configure(CHILD, views=[])),
    "move a child to another view": Case(PRIVATE_CHILD, configure(CHILD, views=["guests"])),
    "give a child a query ACL": Case(PUBLIC_CHILD, configure(CHILD, query_acl=["127.1.0.0/16"])),
    "make a parent public": Case(PRIVATE_FAMILY, configure(PARENT, views=[])),
    "create a nested variant": Case(PRIVATE_CHILD, set_address(f"{PARENT}..office", "10.0.0.6")),
    "create a zone in the middle": Case((*SIGNED_PARENT, create(GRANDCHILD)), create(CHILD, views=INTERNAL)),
    "delete a zone in the middle": Case((*PUBLIC_CHILD, create(GRANDCHILD)), delete(CHILD)),
}

CASES = {
    **{name: case._replace(is_repaired=True) for name, case in DELEGATIONS.items()},
    "sign a parent": Case(
        (create(PARENT), create(CHILD, views=INTERNAL), create(f"shop.{PARENT}")), sign(PARENT)
    ),
    "consume a catalog": Case((), post(f"{CONSUMED}/consumer", {"primaries": [PRIMARY]})),
}
