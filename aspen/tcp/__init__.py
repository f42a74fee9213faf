"""The TCP server side that HTTP, DNS and TLS share: accepting, the transport, and connection limits."""
