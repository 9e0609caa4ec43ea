"""The drill ``peak-hour``: one incident on installed hosts, and its eight responses as seen from outside."""
