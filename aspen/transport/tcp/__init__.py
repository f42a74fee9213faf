"""The TCP server code that HTTP, DNS and TLS share: the accept loop, the transport and connection limits."""
