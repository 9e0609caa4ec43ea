"""Process infrastructure shared by the agent, the witness and the proxy."""
