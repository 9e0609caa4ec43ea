"""Client workloads for drills, and the history of what each client observed."""
