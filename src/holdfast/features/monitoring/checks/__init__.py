"""The one list of findings behind ``status``, ``check``, the console, the metrics and incident reports."""
