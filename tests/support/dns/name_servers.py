"""Fake third-party name servers on loopback."""

import socketserver
import threading
from typing import Any

import dns.flags
import dns.message
import dns.rrset


class NameServer(socketserver.UDPServer):
    """Answers from `records`, which maps (name, type) to RDATA texts. Other queries get the SOA of `zone`."""

    def __init__(self, records: dict, zone: str, rcode: int = 0, at: Any = ("127.0.0.1", 0)) -> None:
        super().__init__(at, socketserver.BaseRequestHandler)
        self.records = records
        self.zone = zone
        self.rcode = rcode
        self.ttl_s = 3_600
        self.address = "{}:{}".format(*self.server_address)
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def server_close(self) -> None:
        if hasattr(self, "address"):  # set only if binding succeeded
            self.shutdown()
        super().server_close()

    def finish_request(self, request: Any, client_address: Any) -> None:
        query = dns.message.from_wire(request[0])
        reply = dns.message.make_response(query)
        reply.set_rcode(self.rcode)
        name = reply.question[0].name.to_text()
        rrtype = reply.question[0].rdtype.name
        if texts := self.records.get((name, rrtype)):
            reply.answer.append(dns.rrset.from_text(name, self.ttl_s, "IN", rrtype, *texts))
        elif self.zone:
            reply.authority.append(dns.rrset.from_text(self.zone, 60, "IN", "SOA", "ns. h. 1 60 60 600 60"))
        if query.ednsflags & dns.flags.DO:  # Pass for a signed zone. The signatures are invalid.
            for section in filter(None, (reply.answer, reply.authority)):
                signature = f"{section[0].rdtype.name} 13 1 60 20400101000000 20200101000000 1 . AAAA"
                section.append(dns.rrset.from_text(section[0].name, 60, "IN", "RRSIG", signature))
        request[1].sendto(reply.to_wire(), client_address)
