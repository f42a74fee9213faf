apiVersion: v2
name: aspen
description: A Raft-replicated DNS server, pkarr relay, service registry and key-value store
type: application
version: 0.7.0
keywords: [dns, pkarr, service-discovery, raft]
