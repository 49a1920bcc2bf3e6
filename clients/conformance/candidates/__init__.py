"""The table of outcomes for candidates that stand for term after term."""
