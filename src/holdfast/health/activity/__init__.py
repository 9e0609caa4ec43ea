"""Recording of the activity history (`holdfast.incident.activity`), and the stopping of a session by an operator."""
