"""The sans-I/O core of pkarr: signed packets, their records, and the DHT protocol."""
