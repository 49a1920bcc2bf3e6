"""Checks that applications outlast outages, recoveries and recreated servers; see ../README.md."""
