"""The end-to-end test of holders. See ../README.md."""
