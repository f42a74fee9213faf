"""Resolves the names of Services in the private Kubernetes cluster, which has no CoreDNS.

Usage: cluster_dns.py LISTEN_ADDRESS API_URL
"""

import json
import re
import socket
import sys
from urllib.request import urlopen

import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset

SERVICE_NAME = re.compile(r"([\w-]+)\.([\w-]+)\.svc\.cluster\.local\.")


def find_addresses(api_url: str, name: str) -> list[str]:
    """Return the address of a Service, or those of its pods if it is headless."""
    match = SERVICE_NAME.fullmatch(name)
    if match is None:
        return []
    service, namespace = match.groups()

    def find(kind: str) -> list[dict]:
        url = f"{api_url}/api/v1/namespaces/{namespace}/{kind}?fieldSelector=metadata.name={service}"
        with urlopen(url, timeout=60) as response:
            return json.load(response)["items"]

    addresses = [found["spec"]["clusterIP"] for found in find("services")]
    if addresses != ["None"]:
        return addresses
    subsets = [subset for found in find("endpoints") for subset in found.get("subsets", ())]
    return [address["ip"] for subset in subsets for address in subset.get("addresses", ())]


def serve(listen_address: str, api_url: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind((listen_address, 53))
        while True:
            query, _, client = dns.query.receive_udp(listener)
            (question,) = query.question
            response = dns.message.make_response(query, recursion_available=True)
            addresses = find_addresses(api_url, question.name.to_text())
            if not addresses:
                response.set_rcode(dns.rcode.NXDOMAIN)
            elif question.rdtype == dns.rdatatype.A:
                response.answer.append(dns.rrset.from_text_list(question.name, 5, "IN", "A", addresses))
            dns.query.send_udp(listener, response, client)


if __name__ == "__main__":
    serve(*sys.argv[1:])
