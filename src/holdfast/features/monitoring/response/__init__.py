"""First response: the diagnosis of five common incidents, and automatic actions (docs/admin/first-response.md)."""
