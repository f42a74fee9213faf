"""The launchers of the third-party servers that tests run beside Aspen, with one module for each server.

    with UnboundPeer(tmp_path, 'module-config: "iterator"').start() as resolver:
        dns_query(resolver.port, "example.com", "A")

A launcher writes the settings that its server needs to run in a test. The test adds zones and options.
"""
