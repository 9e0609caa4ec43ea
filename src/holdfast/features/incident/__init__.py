"""Analysis of failovers from the event log: phases, client impact, data loss, possible causes and reports."""
