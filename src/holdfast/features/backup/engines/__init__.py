"""The program pgBackRest: its location, its releases and its options."""
