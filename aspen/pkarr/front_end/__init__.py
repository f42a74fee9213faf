"""Front-end workers: processes that take TLS and signature checks off the node's event loop.

    client ◄──► worker: accept, TLS, verify ◄── channel ──► node: policy, routes, Raft

The workers share the node's listening sockets for HTTP, HTTPS and DoT. They have no state and make no policy
decisions. A worker serves a connection for as long as it carries only PUTs of valid packets, which it sends
to the node in batches. At the first request of any other kind, it *passes the connection on* to the node.

The node receives the client's own socket with every such connection, and serves it with the same code as a
connection that it has accepted itself. No request ever reaches a route through a local socket, so the admin
guard can't mistake a worker for the client.

Each PUT crosses between two processes, which adds to the total CPU time. A client resumes its TLS session
only if it reaches the same worker again.

In the node, `supervisor` runs the workers, and `link` talks to one of them. A worker consists of `worker`,
`connection` and `splice`. Both sides use `messages`, `channel`, `handover` and `tunnel`.
"""
