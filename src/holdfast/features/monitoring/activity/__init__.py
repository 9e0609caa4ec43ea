"""Recording of the activity history (`holdfast.features.monitoring.activity`), and the stopping of a session by an operator."""
