"""How much work is let into the database at once, whose, and how that grows again after a failover.

gate        who goes in now, who waits, who is refused
refusal     why, and when to come back
ramp        how the limit climbs after a promotion
strain      whether the server says itself that it was too much
adaptive    the limit found from the latency that is measured
breaker     whether a server is tried at all
attribution which backend caused a crash
suspicion   quarantine records of the statements that such backends were executing
quarantine  how such a statement is let in on trial
overruns    what an agent stops on its server
deadlines   what a proxy gives up where nobody has stopped it
"""
