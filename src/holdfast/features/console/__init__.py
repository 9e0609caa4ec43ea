"""The web console: static pages, and the data that they poll."""
