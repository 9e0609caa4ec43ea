"""Generation of the files with which a cluster is installed on real hosts (``holdfast init``)."""
