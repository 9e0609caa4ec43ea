"""The virtual IP address of the proxies (``holdfast run vip``)."""
