"""The drills and the demonstration of the example shop."""
