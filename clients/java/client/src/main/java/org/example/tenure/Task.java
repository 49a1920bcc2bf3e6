package org.example.tenure;

/** Code that runs under a grant. */
@FunctionalInterface
public interface Task<E extends Exception> {
  void run(Held held) throws E, InterruptedException;
}
