"""Operations on a whole cluster, and the continuity of its logical slots."""
