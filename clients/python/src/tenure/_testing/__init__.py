"""The parts of `tenure.testing.TestServer`."""
