package org.example.tenure;

/** Code that runs under a grant. It must wait for any work that it starts on other threads. */
@FunctionalInterface
public interface Task<E extends Exception> {
  void run(Held held) throws E, InterruptedException;
}
