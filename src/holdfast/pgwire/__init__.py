"""PostgreSQL's frontend/backend protocol, version 3, as sans-I/O machines: bytes in, values and bytes out.

    frames     cutting a byte stream into messages
    messages   building and reading single messages
    startup    what a client may send before it is logged in
    scram      SCRAM-SHA-256, both sides (saslprep prepares the password)
    certificates  what a login is bound to
    owed       which replies a server still owes: the table of legal moves
    flight     common batches, recognised at a glance, and their answers, walked by their headers
    sql        tokens and statements, as far as a session's state depends on them
    script     long texts, read without taking all of them apart
    state      what a session holds, and how it is replayed on another server
    hazards    database objects that may change session state
    activity   statements that are not verified yet, and the schedule of catalog checks
    inspection queries for the catalog and for a session's state
    shapes     parameter and result types of prepared statements
    prerequisites  the token or snapshot that a request needs its server to have
    loss       what a client is told when its server connection is lost

Facts about messages are from the PostgreSQL manual, chapter "Frontend/Backend Protocol".
"""
