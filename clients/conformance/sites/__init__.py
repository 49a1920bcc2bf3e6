"""Checks how every client chooses and leaves a member; see ../README.md."""
