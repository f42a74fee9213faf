"""The renewal journal, a write-behind buffer for the tables `packets` and `packets_by_age`.

An iroh endpoint signs the same records again every five minutes. Such a *renewal* changes 80 bytes of the
stored value. Written in place, it costs three pages of 4 KB: a random leaf of `packets`, the branch page
above it, and a random leaf of `packets_by_age`. Syncing less often would not help, because each transaction
copies the pages that it changes to new places.

So a renewal only appends: a row to the table `packet_renewals`, and its new entry to `packets_by_age`. The
stored value and the old age entry stay as they are. When the journal has about as many rows as there are
packets, it is *merged* in key order, so that each page is written once for many renewals.

**Logical and physical state.** The replicated state is the *logical* one: the tables as they would be if each
renewal had been written in place. Commands, readers, state hashes, snapshots and backups see only that. The
journal belongs to this node alone, so members merge at different times.

- The logical value of a key is the stored one with the key's latest row applied.
- Any other write to a key with a pending renewal goes to the table, and appends a row that cancels it.
- An age entry is *stale*, and no part of the logical state, if its time is not that of the logical value.
- A renewal is deferred only if it doesn't move the time of receipt back. So a packet that has not expired by
  its stored time has not expired at all, and DNS answers it without consulting the journal.

**Crashes.** The journal is in the same LMDB environment and changes in the same transactions as the tables,
so every committed version is a complete state. Memory holds only what can be derived from it again: an index
of the rows, and the progress of a merge.

**Older versions** can't read the journal. It is used only at a cluster version that they refuse anyway, and
it raises the store's schema, which stops their offline commands too.

| module | content |
|---|---|
| `rows` | the formats of rows and of the journal's extent |
| `view` | the index, and reading the logical state in one transaction |
| `writer`, `merge` | changing it |
| `journal` | what the users of one environment share |
"""
