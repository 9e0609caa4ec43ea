"""The operator's commands for a pair of regions (docs/admin/regions.md). The agents carry out the changes."""
