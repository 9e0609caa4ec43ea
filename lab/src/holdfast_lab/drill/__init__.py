"""Drills: fault injection on real processes under load, evaluated by what the clients observed."""
