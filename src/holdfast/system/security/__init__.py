"""TLS contexts, API tokens and the private certificate authority.

`file_cache` reloads a file when it changes, and `tls` and `tokens` use it, so that credentials can be replaced without
a restart. `http_client` opens connections with them. `pki` and `renewal` issue certificates.
"""
