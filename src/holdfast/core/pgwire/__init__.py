"""Version 3 of the PostgreSQL frontend/backend protocol, and SCRAM authentication, without I/O.

See the chapter "Frontend/Backend Protocol" of the PostgreSQL manual.
"""
