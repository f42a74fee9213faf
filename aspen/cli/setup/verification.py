"""Confirms that a node works, by using it as its clients do."""

from __future__ import annotations

import asyncio
import hashlib
import ssl
import time

import dns.exception
import dns.message
import dns.query
import dns.rcode

from aspen.base import limits
from aspen.cli.setup.machine import SEE_LOG
from aspen.client import NodeClient
from aspen.client.responses import ClusterStatus
from aspen.errors import AspenError, ClientUnavailable
from aspen.identity import Address, format_address


async def wait_for_member(
    client: NodeClient, *, cluster_id: str = "", as_voter: bool = True, certificate_pem: str = ""
) -> ClusterStatus:
    """Wait until the node is ready. Return early if it was removed, or isn't in the expected cluster."""
    deadline_s = time.monotonic() + limits.SETUP_WAIT_MS / 1_000
    while True:
        try:
            status = await client.status()
        except ClientUnavailable as error:
            obstacle = f"the node doesn't respond ({error})"
        else:
            if is_outsider(status, cluster_id):
                return status
            if not await client.ready():
                obstacle = "the node isn't ready yet"
            elif as_voter and status["node_id"] not in voter_ids(status):
                obstacle = "the node hasn't become a voter yet"
            elif certificate_pem and not await _lists_certificate(client, certificate_pem):
                obstacle = "the cluster doesn't list the node's certificate yet"
            else:
                return status
        if time.monotonic() > deadline_s:
            raise AspenError(f"{obstacle}: run `aspen doctor` or {SEE_LOG}, and run this command again")
        await asyncio.sleep(limits.JOIN_RETRY_MS / 1_000)


async def _lists_certificate(client: NodeClient, pem: str) -> bool:
    return any(member["pem"] == pem for member in (await client.certificates())["members"])


def is_outsider(status: ClusterStatus, cluster_id: str) -> bool:
    is_elsewhere = bool(cluster_id) and status["cluster_id"] not in ("", cluster_id)
    return is_elsewhere or status["role"] == "removed"


def voter_ids(status: ClusterStatus) -> list[int]:
    return [member["node_id"] for member in status["members"] if member["role"] == "voter"]


def query_origin(server: Address, origin: str) -> str:
    """Query the origin's SOA record, and describe the outcome. Raises `AspenError` if DNS doesn't work."""
    host, port = server
    subject = f"DNS at {format_address(server)}"
    query = dns.message.make_query(origin, "SOA")
    try:
        rcode = dns.query.udp(query, host, limits.CLIENT_REQUEST_MS / 1_000, port).rcode()
    except (OSError, dns.exception.DNSException) as error:
        raise AspenError(f"{subject} doesn't answer ({error}): check this machine's firewall") from None
    if rcode == dns.rcode.REFUSED:
        return f"{subject} responds, but refuses this machine's queries (see query_acl)."
    if rcode != dns.rcode.NOERROR:
        raise AspenError(f"{subject} answers {rcode.name} for {origin}: run `aspen doctor`")
    return f"{subject} answers for {origin}."


def served_certificate(server: Address) -> str:
    """Return the certificate that a server presents, as PEM."""
    try:
        return ssl.get_server_certificate(server, timeout=limits.CLIENT_REQUEST_MS / 1_000)
    except OSError as error:
        raise AspenError(
            f"HTTPS at {format_address(server)} doesn't answer ({error}): check this machine's firewall"
        ) from None


def fingerprint(pem: str) -> str:
    """Return the SHA-256 fingerprint of a certificate, as browsers show it."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem)).digest().hex(":").upper()
