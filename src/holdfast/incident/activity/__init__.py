"""The history of the sessions' activity: its storage and its reports. `holdfast.health.activity` records it."""
