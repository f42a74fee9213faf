"""The audit log, which records who changed zones, settings, keys, tokens and members.

Every write passes through the proposer, which hands zone and setting commands to the `Auditor`. That wraps
them in `Audited`, together with the current actor (`aspen.state.audit.actor`). The state machine applies the
command and appends its entries in one step, so a change can't take effect without being recorded, and the log
is replicated and backed up like all other state. Key-value and pkarr commands are never wrapped.

| module | responsibility |
|---|---|
| `auditor` | wraps commands |
| `settings`, `signing_keys` | describe changes to settings and DNSSEC keys, without their secrets |
| `zone_notes` | describes the purpose of a zone's change, and the variants that go with the zone |
| `membership` | records membership changes, which aren't commands |
| `retention` | keeps the log within its size limit |
| `reader`, `presentation` | filter the entries, check the reader's permissions, and convert them to text |
"""
