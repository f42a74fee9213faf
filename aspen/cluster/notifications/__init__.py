"""Sends the cluster's problems and recoveries to people, through Apprise."""
