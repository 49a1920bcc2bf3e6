package org.example.tenure;

/** The health of an instance. It receives traffic while passing, and with a later warning. */
public enum Health {
  STARTING,
  PASSING,
  WARNING,
  CRITICAL
}
