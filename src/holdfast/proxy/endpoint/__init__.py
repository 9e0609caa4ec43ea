"""State of the read-write and read-only ports: server selection, held statements, authentication and commit checks.

An `Endpoint` is what the sessions of one port share. Begin with `Endpoint.acquire` in `endpoint`, which returns a
server connection, and holds the statement while there is none. The other modules serve these purposes:

- Waiting for a server: `holds`, `connect_slots` and `preconnect`.
- Commits: `token_source` and `commit_tracker` resolve one whose response was lost, and `commit_verifier` one that the
  standbys may lack.
- Repeating work, and finding session state: `effect_checker`, `replay_tracker` and `catalog_versions`.
- Logins: `login_throttle`, `auth_query`, `role_lookup`, `login_verifier`, `provisional_login` and `role_versions`.
- Records of what clients have experienced: `impact`, `lost_sessions`, `interrupted_commits` and `error_counter`.
"""
