"""Overload drills, which run the same load with protection off and on and compare the effect on critical clients."""
