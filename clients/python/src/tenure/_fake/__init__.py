"""The services of `tenure.testing.FakeServer`. A method is named after the path that it serves."""
