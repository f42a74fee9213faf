"""Plans: dry runs of a whole list of requests, as `aspen apply` sends them.

`trial` runs the real handlers of the requests, one after another, on an `overlay` of the replica. `findings`
then compares the zone checks before and after. Nothing is proposed, and no other server is asked.
"""
