"""The drill ``soak``: overlapping faults and operations under every kind of load."""
