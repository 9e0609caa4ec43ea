"""The drill ``applications``: common frameworks during planned work and crashes."""
