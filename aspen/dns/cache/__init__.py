"""Reuses the replies of the pipeline (`aspen.dns.answer`), for all transports. Start with `responder`."""
