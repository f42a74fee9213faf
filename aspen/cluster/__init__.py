"""What a node does with its log and its store: proposals, periodic work, backups and recovery."""
