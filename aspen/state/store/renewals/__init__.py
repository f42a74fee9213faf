"""The renewal journal, a write-behind buffer for the tables `packets` and `packets_by_age`.

An iroh endpoint re-signs the same records every five minutes. Such a *renewal* changes only 80 bytes of the
stored value, but writing it in place dirties three 4 KB pages: a random leaf of `packets`, the branch page
above it, and a random leaf of `packets_by_age`. Syncing less often wouldn't help, because LMDB is
copy-on-write and every transaction writes new copies of the pages that it changes.

A renewal is therefore recorded with two appends: a row in the table `packet_renewals`, and a new *age entry*
in the index `packets_by_age`. The stored value and the old age entry are left untouched. When the journal has
about as many rows as there are packets, it is *merged* into the tables in key order, so that one page write
covers many renewals.

**Logical and physical state.** The replicated state is the *logical* state: the tables as they would be if
every renewal had been written in place. Commands, readers, state hashes, snapshots and backups see only the
logical state. The journal is local to each node, so members can merge at different times.

- The logical value of a key is its stored value with its latest journal row applied.
- Any other write to a key with a pending renewal goes to the table, and appends a row that cancels the
  renewal.
- An age entry is *stale* if its time differs from that of the logical value. Stale entries aren't part of the
  logical state.
- A renewal is journaled only if it doesn't move the receive time backwards. The stored time is thus never
  later than the logical time. If a packet is unexpired by its stored time, DNS can therefore serve it without
  reading the journal.

**Crashes.** The journal is in the same LMDB environment as the tables and changes in the same transactions,
so every committed version is a complete state. Only derived data is kept in memory: an index of the rows, and
the progress of a merge.

**Older versions** can't read the journal. It is used only from feature level 6 on, at which an older node
refuses to start. The first use also raises the store's schema version, so that the offline commands of older
versions reject the store too.

| module | purpose |
|---|---|
| `rows` | the formats of the rows and of the journal's metadata |
| `logical_packets` | the index, and reads of the logical state within one transaction |
| `writer`, `merge` | writes to the logical state, and merging |
| `journal` | the state that all users of one environment share |
"""
