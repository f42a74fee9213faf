"""The handlers for views and networks, which PowerDNS has had since version 5.

In PowerDNS, a view lists the zone variants that it serves, and a variant can have any name. In Aspen, a
variant belongs to the view after which it is named. It therefore can't be added to another view, and removing
it from its view deletes it.
"""

from __future__ import annotations

from functools import partial

from aspen.base.networks import is_negated
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.variant_name import ZoneName, check_view_name
from aspen.dns.zones.views import parse_network
from aspen.errors import HttpError, InputError
from aspen.http.permissions import ALL_ZONES
from aspen.http.server.request import unquote
from aspen.http.server.routing import Call, Handler
from aspen.operations import Operation
from aspen.state.idempotency.attempt import has_taken_effect
from aspen.state.ports import Proposer
from aspen.zones.edit.views import ViewAdmin
from aspen.zones.powerdns import operations
from aspen.zones.powerdns.requests import PowerDnsNetwork, PowerDnsViewMember, decode_body
from aspen.zones.powerdns.variant_routes import VariantRoutes


class ViewRoutes:
    def __init__(self, proposer: Proposer, views: ViewAdmin, variants: VariantRoutes) -> None:
        self._proposer = proposer
        self._views = views
        self._variants = variants

    def handlers(self) -> dict[Operation, Handler]:
        handlers: dict[Operation, Handler] = {
            operations.VIEWS: self.list_views,
            operations.VIEW: self.show,
            operations.ADD_TO_VIEW: self.add_variant,
            operations.DELETE_VIEW: self.delete,
            operations.REMOVE_FROM_VIEW: self.remove_variant,
            operations.NETWORKS: self.list_networks,
            operations.NETWORK: self.show_network,
            operations.SET_NETWORK: self.set_network,
        }
        return {operation: partial(self._for_all_zones, handler) for operation, handler in handlers.items()}

    async def _for_all_zones(self, handler: Handler, call: Call, *args: object) -> object:
        call.caller.require_access(ALL_ZONES, write=call.route.operation.method != "GET")
        await call.wait_for_consistency(self._proposer)
        return await handler(call, *args)

    # --- views --------------------------------------------------------------------------------

    async def list_views(self, _call: Call) -> object:
        return {"views": [*self._views.all()]}

    async def show(self, _call: Call, view: str) -> object:
        self._views.existing(view)
        return {"zones": [str(ZoneName(apex, view)) for apex in self._views.zones(view)]}

    async def add_variant(self, call: Call, view: str, body: bytes) -> None:
        name = zone_name_from_text(decode_body(body, PowerDnsViewMember).name)
        if name.view != view:
            raise InputError(
                f"the view {view} can only have the variant {ZoneName(name.apex, view)}. "
                "Without it, the view's clients see the zone itself"
            )
        if has_taken_effect() or name.apex not in self._views.zones(view):
            await self._variants.create_empty(call, name)

    async def remove_variant(self, call: Call, view: str, name: ZoneName) -> None:
        if name.view != view or not (has_taken_effect() or name.apex in self._views.zones(view)):
            raise HttpError(404, "not_found", f"the view {view} doesn't have {name}")
        await self._variants.delete(call, name)

    async def delete(self, _call: Call, view: str) -> None:
        try:
            await self._views.delete(view)
        except HttpError as error:
            if error.code == "view_in_use":  # Clients show the reason only for status 422.
                raise InputError(str(error)) from None
            raise

    # --- networks -----------------------------------------------------------------------------

    def _views_by_network(self) -> dict[str, str]:
        # PowerDNS has no negated networks.
        return {
            network: name
            for name, view in self._views.all().items()
            for network in view.networks
            if not is_negated(network)
        }

    async def list_networks(self, _call: Call) -> object:
        entries = self._views_by_network().items()
        return {"networks": [{"network": network, "view": view} for network, view in entries]}

    async def show_network(self, _call: Call, address: str, prefix_bits: str) -> object:
        network = _network_from_path(address, prefix_bits)
        view = self._views_by_network().get(network)
        if view is None:
            raise HttpError(404, "not_found", f"no view has the network {network}")
        entry = {"network": network, "view": view}
        return {**entry, "networks": [entry]}  # Clients expect either form.

    async def set_network(self, _call: Call, address: str, prefix_bits: str, body: bytes) -> None:
        """Move a network to a view, which is created if necessary. An empty name removes the network."""
        network = _network_from_path(address, prefix_bits)
        requested = decode_body(body, PowerDnsNetwork).view
        await self._views.move_network(network, check_view_name(requested) if requested else None)


def _network_from_path(address_untrusted: str, prefix_bits_untrusted: str) -> str:
    text = unquote(f"{address_untrusted}/{prefix_bits_untrusted}").decode(errors="replace")
    return str(parse_network(text))
