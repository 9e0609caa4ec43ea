"""The virtual IP address of the proxies (``holdfast vip``)."""
