"""Operations on entire checkpoints: verify, compare, merge, adopt, prune, and plan a conversion."""
