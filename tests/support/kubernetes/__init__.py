"""A single-node Kubernetes in private namespaces, and the image that tests run on it."""
