"""The clients of the drills. They configure Django when they are imported, so they are only a program."""
