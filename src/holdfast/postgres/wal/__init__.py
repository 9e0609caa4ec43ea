"""Reading of WAL, timeline history files and the control file."""
