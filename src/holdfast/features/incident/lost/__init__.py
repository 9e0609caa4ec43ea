"""Lost transactions: analysis of a former primary's divergent WAL, salvage of its rows, and proof of no data loss."""
