"""Decides which state a generation resumes from. The coordinator decides, and the ranks restore accordingly."""
