"""The history of the sessions' activity and its reports, and the stopping of a session by an operator."""
