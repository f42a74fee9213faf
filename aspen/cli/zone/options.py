"""Arguments and options shared by the `aspen zone` commands."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from aspen.cli.command import Options, argument, option
from aspen.cli.names import rule_argument, ttl_argument, view_argument, zone_argument

Name = Annotated[str, argument("ZONE", "Name of the zone, such as example.com.", parser=zone_argument)]
Networks = list[str] | None
Keys = list[str] | None
OnlyInViews = Annotated[
    list[str] | None,
    option("--view VIEW", "Make the zone exist only in this view. Repeatable.", parser=view_argument),
]


class ZoneSettings(Options):
    """The options that configure a zone. `values` contains the ones that the user gave."""

    def __init__(
        self,
        default_ttl: Annotated[
            int | None, option("DURATION", "TTL of records that do not specify one.", parser=ttl_argument)
        ] = None,
        zone_consistency: Annotated[
            Literal["stale", "consistent", "leader"] | None,
            option(help="Read consistency of DNS answers from this zone."),
        ] = None,
        rotate_addresses: Annotated[
            bool | None,
            option(
                "--rotate-addresses/--no-rotate-addresses",
                "Vary the order of a name's A and AAAA records between answers. Off by default.",
            ),
        ] = None,
        view: Annotated[
            list[str] | None,
            option(
                "--view VIEW",
                "Views in which the zone exists. By default, or with '', it exists for everyone.",
            ),
        ] = None,
        query_acl: Annotated[
            Networks,
            option("NET", "Networks allowed to query the zone; !NET excludes one. By default, all are."),
        ] = None,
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
        update_self: Annotated[
            list[str] | None,
            option(
                "'KEY TYPE'",
                "TSIG keys allowed to update their own name, such as '* A,AAAA' or '*.hosts.example.com'.",
                parser=rule_argument,
            ),
        ] = None,
        update_selfsub: Annotated[
            list[str] | None,
            option(
                "'KEY TYPE'",
                "TSIG keys allowed to update their own name and the names below it.",
                parser=rule_argument,
            ),
        ] = None,
        notify: Annotated[
            list[str] | None,
            option(
                "ADDRESS", "Secondaries to send NOTIFY to: ADDRESS[:PORT][#KEY], where KEY is a TSIG key."
            ),
        ] = None,
    ) -> None:
        values = {
            "default_ttl_s": default_ttl,
            "consistency": zone_consistency,
            "rotate_addresses": rotate_addresses,
            "views": view,
            "query_acl": query_acl,
            "transfer_acl": transfer_acl,
            "transfer_keys": transfer_key,
            "update_acl": update_acl,
            "update_keys": update_key,
            "update_self": update_self,
            "update_selfsub": update_selfsub,
            "notify": notify,
        }
        self.values: dict[str, Any] = {}
        for name, value in values.items():
            if isinstance(value, list):
                # Drop empty strings, so that passing '' results in an empty list.
                self.values[name] = [entry for entry in value if entry]
            elif value is not None:
                self.values[name] = value
