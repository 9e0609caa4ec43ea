"""Which index would spare a statement the reading of a whole table, and whether it may be built. Pure.

offenders   which statements are worth a look at their plans
conditions  what the filter of a scan asks of single columns
proposal    from a plan and the statistics of its tables to an index
building    its name, its room, and when a build gives way
"""
