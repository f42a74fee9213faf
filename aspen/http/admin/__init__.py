"""Routes for operators: health, metrics, cluster administration, backups and the dashboard."""
