package org.example.tenure.spring;

/** Actuator's health group {@code readiness}, whose classes differ between Boot 3 and 4. */
interface Readiness {
  String GROUP = "readiness";

  boolean exists();

  /** Runs the group's indicators, and returns whether its probe would succeed. */
  boolean passes();
}
