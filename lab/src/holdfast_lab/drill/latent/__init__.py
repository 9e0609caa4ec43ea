"""The drill `latent-faults`."""
