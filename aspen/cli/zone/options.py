"""Options of zones that several commands share."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from aspen.cli.command import Options, argument, option
from aspen.cli.names import ttl_argument, zone_argument

Name = Annotated[str, argument("ZONE", "The zone's name, like example.com.", parser=zone_argument)]
Networks = list[str] | None
Keys = list[str] | None


class ZoneSettings(Options):
    """Settings of a zone."""

    def __init__(
        self,
        default_ttl: Annotated[
            int | None, option("SECONDS", "TTL of records that are given none.", parser=ttl_argument)
        ] = None,
        zone_consistency: Annotated[
            Literal["stale", "consistent", "leader"] | None,
            option(help="How fresh DNS answers from this zone must be."),
        ] = None,
        query_acl: Annotated[Networks, option("NET", "Networks that may ask; none given: everybody.")] = None,
        transfer_acl: Annotated[
            Networks,
            option("NET", "Networks allowed to transfer the zone; NET#KEY also requires that TSIG key."),
        ] = None,
        transfer_key: Annotated[
            Keys, option("KEY", "TSIG keys allowed to transfer the zone from any address.")
        ] = None,
        update_acl: Annotated[
            Networks,
            option("NET", "Networks allowed to send dynamic updates; NET#KEY also requires that TSIG key."),
        ] = None,
        update_key: Annotated[
            Keys, option("KEY", "TSIG keys allowed to send dynamic updates from any address.")
        ] = None,
        notify: Annotated[
            list[str] | None,
            option("ADDRESS", "Secondaries to tell of changes: ADDRESS, ADDRESS:PORT; then #KEY to sign."),
        ] = None,
    ) -> None:
        given = {
            "default_ttl_s": default_ttl,
            "consistency": zone_consistency,
            "query_acl": query_acl,
            "transfer_acl": transfer_acl,
            "transfer_keys": transfer_key,
            "update_acl": update_acl,
            "update_keys": update_key,
            "notify": notify,
        }
        self.given: dict[str, Any] = {
            # A list of one empty text empties the list.
            name: [entry for entry in value if entry] if isinstance(value, list) else value
            for name, value in given.items()
            if value is not None
        }
