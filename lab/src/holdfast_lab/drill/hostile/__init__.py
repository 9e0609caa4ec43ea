"""The drill `hostile-tenant`."""
