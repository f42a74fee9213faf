"""The HTTP server, access control, the admin routes and DNS over HTTPS.

The routes of zones, the key-value store and pkarr are in the packages of those features.
"""
