"""Captures: copies of a failed node's files and diagnostics, taken before the node is restarted, rewound or cloned."""
