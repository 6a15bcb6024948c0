"""What a server does for programs of the library: the verbs of their store, as far as a token goes.

Nothing is decided here that another route does not decide: queues are looked up and scopes asked as for any request, a
claim stands in the claim pool. A worker holds what it has claimed for a lease, as in any store: it is none of those
that have a session and a reservation first (``transport/server_store.py``).
"""
